"""Test that the flows generated for churn have distinct tuples."""

import pytest
from click.testing import CliRunner

from hafw.base.flow import FlowEntry
from tests.bench.churn import main
from tests.bench.churn_flows import random_flow

GRE = 47


def as_kernel_translates(flow):
    """Return a GRE flow's reply tuple. NAT maps the addresses but not the keys (nf_nat_core.c)."""
    orig = flow.key.orig
    return flow.key.zone, flow.reply.src, flow.reply.dst, orig.dport, orig.sport


def test_no_two_gre_flows_have_one_reply_tuple():
    # Original slots of one port, IPv6 and IPv4, and reply slots of one server.
    slots = [(60_000 * step + kind, 2 * step + kind // 3) for step in range(32) for kind in (0, 3)]
    found: list[FlowEntry] = []
    for number in range(4_000):
        orig_slot, reply_slot = slots[len(found)]
        flow = random_flow(1, number, orig_slot, reply_slot, mark=1 << 28)
        if flow.key.orig.proto == GRE:
            found.append(flow)
        if len(found) == len(slots):
            break
    assert len(found) == len(slots)
    assert len({as_kernel_translates(flow) for flow in found}) == len(found)


@pytest.mark.parametrize(
    ("option", "value", "problem"),
    [
        ("--refresh-s", "451", "must be at most half of --hold-s (900)"),
        ("--rate", "nan", "must be a number"),
    ],
)
def test_churn_refuses_at_once_what_could_not_be_run(option, value, problem):
    result = CliRunner().invoke(main, ["--flows", "100", option, value])
    assert result.exit_code == 2
    assert problem in result.output

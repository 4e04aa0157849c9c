"""Who is synced after a takeover, and by what."""

import signal

import pytest

from hafw.lab.bench.sync_network import inside
from hafw.lab.bench.sync_spaces import sync_spaces, wait_for
from hafw.lab.bench.tools import Loops, compile_loops, tables_differ, write_flows

pytestmark = pytest.mark.integration
FLOWS = 3000


def listed(node, *filters):
    return inside(node.space, "conntrack", "-L", *filters).splitlines()


def test_a_third_gateway_needs_no_snapshot_and_one_that_returns_has_its_leftovers_replaced():
    with sync_spaces(gateways=3) as spaces:
        spaces.start()
        one, two, third = spaces.nodes
        loops = Loops(compile_loops(spaces.folder))
        loops.insert(one.space, write_flows(spaces.folder / "flows", FLOWS), rate=20_000)
        # More than the flows: a digest has come.
        wait_for("replicas", lambda: third.counter("deltas_received") >= FLOWS + 6, 30)
        one.stop(signal.SIGKILL)
        # One that the next holder does not have.
        source, _, port = (word.split("=")[1] for word in listed(two)[0].split()[4:7])
        inside(two.space, "conntrack", "-D", "-p", "tcp", "-s", source, "--sport", port)
        fetched = third.counter("snapshots_done")
        spaces.lead(2)
        wait_for("gone over", lambda: third.counter("snapshots_spared") == 1, 30)
        wait_for("repaired", lambda: third.counter("repairs_done") == 1, 30)
        third.wait_synced()
        assert third.counter("snapshots_done") == fetched

        # Few enough that creations are tried first.
        inside(one.space, "conntrack", "-F")
        loops.insert(one.space, write_flows(spaces.folder / "flows", 100))
        one.start()
        one.wait_synced()
        assert (one.counter("exists_updated"), one.counter("replace_EEXIST")) == (0, 0)
        for node in spaces.nodes:
            assert len(listed(node, "--mark", "0x10820000/0xffff0000")) == FLOWS - 1
            assert not tables_differ(two.space, node.space)
        assert spaces.tracebacks() == []

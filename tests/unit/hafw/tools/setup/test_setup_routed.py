"""Test the files that setup plans for routed clusters, and tokens with IPv6 addresses."""

from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_interface
from random import Random

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import RefusedError
from hafw.cli.setup_questions import Prompter, SetupFlags, plan_from_flags
from hafw.config.load import read_cluster
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.node_files import check_texts
from hafw.tools.setup.plan import FoundDevice, MachineInventory
from hafw.tools.setup.templates import cluster_text, policy_text
from hafw.tools.setup.token import SetupToken, decode_token, encode_token


def devices(**addresses):
    return tuple(
        FoundDevice(name, tuple(map(ip_interface, text.split())))
        for name, text in addresses.items()
    )


ONE = MachineInventory((), "eth0", routable=devices(eth0="10.1.1.10/32"))
THREE = replace(
    ONE, routable=devices(eth0="10.2.1.10/24", eth1="10.1.1.10/24", sync0="fd00:1::a/64")
)
FLAGS = SetupFlags(
    "edge", "gw1", gateways=("gw2=10.1.2.10",), witness="wit=10.1.3.10", vips=("203.0.113.1",),
    routed=True, inside=("192.0.2.0/24",),
)  # fmt: skip


def planned(machine=ONE, **changes):
    return plan_from_flags(machine, replace(FLAGS, **changes), Prompter(by_terminal=False))


def test_one_interface_carries_both_segments_and_the_link():
    plan = planned()
    assert not check_texts(cluster_text(plan), policy_text(plan)).warnings
    config = read_cluster(cluster_text(plan))
    assert config.groups["main"].vrid is None
    assert config.routed.links == ["sync0"]
    assert config.nodes["gw2"].segments["wan"].addresses == [ip_interface("10.1.2.10/32")]
    assert "ssh_from: [192.0.2.0/24]" in policy_text(plan)
    assert "masquerade" in policy_text(plan)
    assert "masquerade" not in policy_text(planned(vips=("-",)))


def test_the_questions_lead_to_the_same_plan_as_the_flags():
    addresses = "lan=10.1.2.10,wan=10.2.2.10/25,sync0=fd00:2::a"
    typed = ["y", "gw2", "10.1.2.10", addresses, "wit", "fd00:3::a", "203.0.113.1", "192.0.2.0/24"]
    with CliRunner().isolation("\n".join([*typed, "\n"])):
        asked = plan_from_flags(THREE, SetupFlags("edge", "gw1", routed=True), Prompter(True))
    assert asked == planned(THREE, gateways=(f"gw2={addresses}",), witness="wit=fd00:3::a")
    link = read_cluster(cluster_text(asked)).nodes["wit"].links["sync0"]
    assert link.address == ip_interface("fd00:3::a/64")


def test_a_joining_node_corrects_its_device_and_prefix_length_but_not_its_address():
    text = cluster_text(planned())
    adapted, _ = adapt_cluster(text, "gw2", (), devices(ens5="10.1.2.10/20"))
    assert adapted.count("device: ens5") == adapted.count("10.1.2.10/20") == 3
    with pytest.raises(RefusedError, match="gw2 should have"):
        adapt_cluster(text, "gw2", (), devices(eth0="10.1.2.11/24"))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"vrid": 5}, "no VRID"),
        ({"routed": False}, "--inside needs --routed"),
        ({"routed": False, "inside": ()}, "use hafwctl setup --routed"),
        ({"gateways": ("gw2=dmz=10.1.2.10",)}, "one of: lan, wan, sync0"),
        ({"gateways": ("gw2=fd00::2",)}, "needs an IPv4 address on lan"),
        ({"witness": "wit=10.1.3.10/33"}, "invalid prefix length"),
        ({"witness": "wit="}, "needs an address on a link"),
        (
            {"gateways": (), "vips": (), "inside": ()},
            ": --gateway gw2=ADDRESS --vip ADDRESS --inside lan=NETWORK$",
        ),
    ],
)
def test_wrong_or_missing_flags_are_explained(changes, message):
    with pytest.raises((RefusedError, click.UsageError), match=message):
        planned(**changes)


def test_random_values_are_taken_or_refused():
    rng, taken = Random(1), 0
    parts = ["lan=", "sync0=", "=", ",", "/", "/24", "10.1.2.0", "fd00::", "-", "%", " ", "\0"]
    for _ in range(1000):
        text = "".join(rng.choices(parts, k=rng.randrange(5)))
        for changes in ({"gateways": (f"gw2={text}",)}, {"vips": (text,)}, {"inside": (text,)}):
            with suppress(RefusedError):
                taken += bool(planned(**changes))
    assert 0 < taken < 1000


@given(
    st.lists(st.ip_addresses(v=4) | st.ip_addresses(network="fd00::/8"), min_size=1), st.booleans()
)
def test_a_token_carries_addresses_of_both_families(addresses, listens):
    token = SetupToken(tuple(addresses), 7414, b"f" * 16, b"s" * 16, 1, listens)
    assert not encode_token(token).startswith("-")
    assert decode_token(encode_token(token)) == token

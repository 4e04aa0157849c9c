"""Test that a gateway can be set up for a series of changes to cluster.yaml without a reboot."""

import errno
import json
from itertools import product
from pathlib import Path

import pytest

from cluster.gate import own_packets
from cluster.gate.deadlines import GateWriter
from hafw.base.errors import KernelError
from hafw.config.attraction import group_interfaces
from hafw.config.load import load_cluster
from hafw.features.network.node_setup import check_node, prepare_node, teardown_node, vips_of
from tests.integration.cluster.gate.test_own_gate import FAR, says
from tests.support.gate_env import CONFIG_TEXT, GROUP, VIP4, VIP6, built_net, now_ns

pytestmark = pytest.mark.integration
CT_RULE = "table inet own { chain c { type filter hook input priority 0; ct state new; }; }"
"""It makes the kernel register its defragmentation hooks, at priority -400."""


@pytest.fixture(scope="module")
def spaces(tmp_path_factory):
    for made in built_net(tmp_path_factory):
        made.ip("gw1", "link add dmz0 up type veth peer name dmz0p")
        made.ip("gw1", "addr add 198.18.0.1/24 dev dmz0")
        yield made


@pytest.fixture
def net(spaces):
    with spaces.inside("gw1"):
        yield spaces
        teardown_node(spaces.config, "gw1")
    spaces.run("gw1", "nft", "flush ruleset")


def with_dmz(text):
    for number in (1, 2):
        port = f"      dmz: {{device: dmz0, addresses: [198.18.0.{number}/24]}}\n"
        text = text.replace(
            f"id: {number}\n    segments:\n", f"id: {number}\n    segments:\n{port}"
        )
    return text + "      dmz: [198.18.0.254]\n"


def series():
    for n in (1, 2, 3):
        text = CONFIG_TEXT.replace(f"[{VIP4},", f"[{VIP4}, 192.0.2.2{n},")
        yield text
        text = text.replace(f'"{VIP6}"', f'"{VIP6}", "2001:db8:1::2{n}"')
        yield text
        yield with_dmz(text)
        yield with_dmz(text).replace("vrid: 7", f"vrid: 1{n}")
        yield text.replace(', "2001:db8:2::fe"', "")


def change_to(net, text, directory: Path):
    """Set gw1 up for this cluster.yaml, and compare the result with what iproute2 sees."""
    (directory / "cluster.yaml").write_text(text)
    config = load_cluster(directory / "cluster.yaml")
    prepare_node(config, "gw1")
    assert check_node(config, "gw1") == []
    found = {
        device["ifname"]: {f"{at['local']}/{at['prefixlen']}" for at in device["addr_info"]}
        for device in json.loads(net.ip("gw1", "-json addr show up type macvlan"))
        if "ifname" in device
    }
    assert found == {device.name: device.addresses for device in group_interfaces(config, "gw1")}
    return config


def only_an_open_gate_lets_vips_speak(net, config):
    lan = {
        str(vip) for vip in vips_of(config, "gw1") if str(vip).startswith(("192", "2001:db8:1"))
    }
    gate = GateWriter.open(net.paths("gw1"))
    try:
        for is_open, vip in product((True, False), lan):
            until_ns = now_ns() + 2 * 10**9 if is_open else 0
            gate.store(GROUP, announce_ns=until_ns, accept_ns=until_ns)
            assert says(net, vip, FAR[VIP6 if ":" in vip else VIP4]) is is_open, vip
    finally:
        gate.close()


def test_vips_vrid_and_segments_change_three_times_each(net, tmp_path):
    net.run("gw1", "nft", CT_RULE)
    for text in series():
        config = change_to(net, text, tmp_path)
    only_an_open_gate_lets_vips_speak(net, config)


@pytest.mark.parametrize("priority", [-400, -399])
def test_changes_follow_the_pins_of_an_earlier_release(net, tmp_path, priority):
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr(own_packets, "_PRIORITIES", range(priority, priority + 1))
        prepare_node(net.config, "gw1")
    net.run("gw1", "nft", CT_RULE)
    for text in list(series())[:3]:
        config = change_to(net, text, tmp_path)
    only_an_open_gate_lets_vips_speak(net, config)


def test_a_busy_priority_is_skipped_and_never_blamed_on_the_kernel(net, monkeypatch):
    first = own_packets._PRIORITIES[0]
    net.run(
        "gw1",
        "nft",
        f"table ip own {{ chain c {{ type filter hook output priority {first}; }}; }}",
    )
    with monkeypatch.context() as patch:
        patch.setattr(own_packets, "_PRIORITIES", range(first, first + 1))
        with pytest.raises(KernelError) as refused:
            prepare_node(net.config, "gw1")
    assert refused.value.errno == errno.EBUSY
    assert "CONFIG_" not in str(refused.value)
    prepare_node(net.config, "gw1")
    assert check_node(net.config, "gw1") == []

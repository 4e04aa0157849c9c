"""Test where an obstacle keeps the fast path off, and what becomes of the programs."""

import socket
import time

import pytest

from hafw.base.ipc.messages import FastPathPermit
from hafw.config.load import load_cluster
from hafw.features.network.fast_path_obstacles import check_machine
from hafw.features.operations.fast_path import predict
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.netns import empty_namespace, entered
from hafw.policy.loader.install import prepare
from hafw.revisions.validation import check_file
from sync.conntrack.requests import tcp_is_offloaded
from sync.fastpath.manager import UNCHECKED_S_MAX
from tests.bench.forward import LAB_CLUSTER, with_segments
from tests.support.fast_path_checks import fast_path_interfaces, opened
from tests.support.fast_path_comparison import machine
from tests.support.fast_path_machines import ACCEPT, CLSACT, MIRROR, PARTS, Part, chain
from tests.support.frame_gateway import frame_gateway
from tests.support.paths import ROOT
from tests.unit.sync.fastpath.test_fast_path import ENTRY, cluster_with

pytestmark = [pytest.mark.integration, pytest.mark.system]
THREE_SEGMENTS = with_segments(load_cluster(LAB_CLUSTER), 3)
LAN_AND_WAN = {"lan0", "wan0", "hv1-lan", "hv1-wan"}
TIMEOUT = "ct timeout short { protocol tcp; l3proto ip; policy = { established: 60 }; }"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    """A gateway with a third segment, whose interface vlan2 is a bridge."""
    with frame_gateway(tmp_path_factory.mktemp("gateway"), 0, fast=False) as gateway:
        gateway.ip("link add vlan2 type bridge", "link add port0 master vlan2 type veth peer far0")
        gateway.testbed.use_fast_path(THREE_SEGMENTS)
        gateway.fast_path.drain_after_s = 0
        with gateway.testbed.caching_every_flow():
            yield gateway


def verdict(gateway, config=THREE_SEGMENTS):
    with entered(gateway.testbed.gateway):
        return check_machine(config, "gw1")


def attached(gateway):
    with entered(gateway.testbed.gateway):
        return fast_path_interfaces()


def codes(gateway, now=None):
    return [found.code for found in gateway.fast_path.conditions(now=now or time.monotonic())]


@pytest.mark.parametrize(
    ("script", "slow"),
    [
        (chain("oifname vlan2 counter"), ["vlan2"]),
        (chain("iifname hv1-lan counter", "prerouting priority 0"), ["lan0"]),
        (chain("counter", "egress device port0 priority 0", "netdev"), ["vlan2"]),
        (chain("counter", "egress device far0 priority 0", "netdev"), []),
        (chain("counter", "output priority 0", "bridge"), ["vlan2"]),
        (chain("counter", "forward priority 0", "bridge"), []),
        (chain("counter", "input priority 0"), []),
        (
            "nft 'table ip nat { chain own { type nat hook prerouting priority 0; counter; }; }'",
            [],
        ),
        (f"iptables-nft-restore {ROOT}/tests/support/rulesets/docker.v4", []),
        (f"{CLSACT.format('wan0')} egress {MIRROR}", ["wan0"]),
        (f"{CLSACT.format('wan0')} egress bpf bytecode '1,6 0 0 0'", ["wan0"]),
    ],
    ids=range(11),
)
def test_an_obstacle_affects_only_its_own_interface(gateway, script, slow):
    with machine([gateway], [Part(script)]):
        permit = verdict(gateway)
    assert (permit.why_not, list(permit.obstacles)) == ("", slow)


def test_a_foreign_bpf_program_is_an_obstacle(gateway):
    with (
        entered(gateway.testbed.gateway),
        bpf.closing(bpf.create_array("page", 4096)) as page,
        bpf.closing(
            load_compiled("gate", "hafw_always_pass", "theirs", page=page, constants=bytes(4))
        ) as program,
        bpf.closing(bpf.tcx_attach(program, socket.if_nametoindex("port0"), bpf.TCX_EGRESS, "")),
    ):
        assert "theirs on port0" in check_machine(THREE_SEGMENTS, "gw1").obstacles["vlan2"]


def test_bypass_rules_overrides_everything_but_ipsec(gateway, tmp_path):
    config = cluster_with(tmp_path, "fast_path: {bypass_rules: true}")
    with machine([gateway], [Part(chain("counter", before=TIMEOUT)), PARTS["bypassed-filter"]]):
        assert "ct timeout short" in verdict(gateway).why_not
        assert verdict(gateway, config) == FastPathPermit("")
        gateway.run(PARTS["esp-optional"].script)
        assert "IPsec" in verdict(gateway, config).why_not


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("rule", "code", "kept"),
    [
        ("counter", "fast_path_off", set()),
        ("oifname vlan2 counter", "fast_path_partly_off", LAN_AND_WAN),
    ],
)
def test_the_programs_are_detached_while_an_obstacle_lasts(gateway, version, rule, code, kept):
    flow = opened([gateway], version)
    assert gateway.goes_fast(flow.packet(0))
    with machine([gateway], [Part(chain(rule))]):
        gateway.sweep()
        gateway.tend()
        assert (codes(gateway), attached(gateway)) == ([code], kept)
        assert "remove the obstacle" in gateway.fast_path.conditions(now=0)[0].text
        assert gateway.fast_path.programs.checks_windows == bool(kept)
        assert not tcp_is_offloaded(gateway.entry(flow))
        assert all(gateway.send(flow.packet(end)) for end in (0, 1))
        assert gateway.goes_fast(opened([gateway], version).packet(0)) == bool(kept)
    assert (codes(gateway), attached(gateway)) == ([], {*LAN_AND_WAN, "vlan2"})
    flow = opened([gateway], version)
    assert gateway.goes_fast(flow.packet(0))
    assert not gateway.send(flow.peek(0, ack=flow.next_seq[1] + 1)), "windows are checked again"


def test_it_stops_if_the_rules_change_and_hafwd_is_silent(gateway):
    flow = opened([gateway], 4)
    gateway.run("nft 'add table ip new; delete table ip new'")
    later = time.monotonic() + UNCHECKED_S_MAX
    with entered(gateway.testbed.gateway):
        gateway.fast_path.read_changes()
        for now in (later - UNCHECKED_S_MAX, later + 1):
            gateway.fast_path.work([1], now=now)
    assert codes(gateway, later + 1) == ["fast_path_off"]
    assert not any(gateway.goes_fast(flow.packet(0)) for _ in range(3))
    gateway.tend()
    assert any(gateway.goes_fast(flow.packet(0)) for _ in range(2))


def write_policy(directory, table, hook, rules, before=""):
    base = f"chain own {{ type filter hook {hook} priority 5; {rules}; }}"
    (directory / "own.nft").write_text(f"table inet {table} {{\n{before}\n{base}\n}}\n")
    file = directory / "policy.yaml"
    file.write_text("zones: {lan: [lan], wan: [wan]}\nnft: [own.nft]\n")
    return file


@pytest.mark.parametrize("table", ["own", "hafw_policy"])
@pytest.mark.parametrize(
    ("hook", "rules", "settings", "blocks"),
    [
        ("forward", "quota over 1 mbytes ct state new drop", "enabled: true", True),
        ("prerouting", "udp dport { 5060, 5070 } ip dscp set ef", "enabled: true", True),
        ("prerouting", "ct state { new, invalid } counter", "enabled: true", False),
        ("postrouting", f"policy drop; {ACCEPT}; counter", "enabled: true", False),
        ("forward", "counter", "enabled: true, bypass_rules: true", False),
        ("forward", "counter", "enabled: false", False),
        ("forward", "counter", "", True),
    ],
)
def test_a_dry_run_finds_the_obstacles_in_files(tmp_path, table, hook, rules, settings, blocks):
    cluster = cluster_with(tmp_path, f"fast_path: {{{settings}}}")
    with empty_namespace() as namespace, entered(namespace):
        result = prepare(cluster, "gw1", write_policy(tmp_path, table, hook, rules)).result
    assert bool(result.stays_slow) == (blocks and table == "hafw_policy")
    assert any("bypass_rules" in text for text in result.warnings) == (blocks and bool(settings))


def test_check_and_trace_name_the_obstacle_of_a_candidate_policy(tmp_path):
    cluster = cluster_with(tmp_path, "fast_path: {enabled: true}")
    file = write_policy(tmp_path, "own", "forward", "accept", TIMEOUT)
    assert any("ct timeout short" in warning for warning in check_file(file).warnings)
    assert "ct timeout short" in predict(cluster, "gw1", ENTRY, file)

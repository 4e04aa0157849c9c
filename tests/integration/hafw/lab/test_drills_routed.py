"""Test routed labs with real daemons: their layouts, their drills, and drills that must fail."""

import json
import os
import socket
import subprocess
import sys

import pytest

from hafw.kernel.netns import entered
from hafw.lab.config_files import routed_config_file
from hafw.lab.namespaces import namespace_path
from hafw.lab.probes.plan import lab_addresses
from tests.support.commands import HAFWCTL
from tests.support.own_lab import own_lab
from tests.support.routed_layouts import LAYOUTS
from tests.support.time_bounds import drill_result

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.drills,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("faults"),
]
LEASE = "lease: {heartbeat_ms: 100, lease_ms: 500}"
TIMERS = "--heartbeat-ms 100 --lease-ms 500"
SHARD_DRILLS = (sys.executable, "-m", "tests.bench", "shard-drills")


def drill(tmp_path, words, command=(HAFWCTL, "drill")):
    """Run a drill, require that it removes its lab, and return its report."""
    file = tmp_path / "drill.json"
    done = subprocess.run(
        [*command, *words.split(), *TIMERS.split(), "--json", str(file)],
        capture_output=True, text=True, timeout=900, check=False,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )  # fmt: skip
    assert file.exists(), done.stderr
    report = json.loads(file.read_text())
    assert done.returncode == (0 if report["passed"] else 1)
    assert not namespace_path("hafw-r-lan").exists()
    return report


@pytest.mark.parametrize(
    "layout",
    ["single-interface", *(pytest.param(at, marks=pytest.mark.long) for at in ("lan", "wan"))],
)
def test_connections_are_translated_whichever_gateway_the_routers_choose(tmp_path, layout):
    with own_lab(tmp_path, LEASE, cluster=LAYOUTS[layout]) as lab:
        for gateway in lab.gateways:
            for segment in lab.config.routed.segments:
                lab.routers.point(segment, [gateway])
                assert lab.routers.next_hops(segment) == {gateway}
            for place in lab_addresses(lab.config):
                family = socket.AF_INET if place.family == 4 else socket.AF_INET6
                with entered("hafw-server"):
                    server = socket.create_server((place.server, 0), family=family)
                with server, entered("hafw-client"):
                    socket.create_connection(server.getsockname()[:2], 5).close()
                    accepted, peer = server.accept()
                    accepted.close()
                assert peer[0] == place.vip
        assert not lab.problems()


def test_an_invalid_policy_is_refused_before_anything_is_built(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(routed_config_file().read_text())
    file.with_name("policy.yaml").write_text("zones: {dmz: [nowhere]}\n")
    words = [HAFWCTL, "lab", "up", "--config", str(file)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode
    assert "nowhere" in done.stderr
    assert not namespace_path("hafw-sw").exists()


@pytest.mark.ci
def test_flows_survive_a_power_cut_and_late_routers_lose_no_packet(tmp_path):
    with own_lab(tmp_path, LEASE, cluster=routed_config_file().read_text()) as lab:
        for name, variant in (("late-routers", ""), ("power-cut", "heal")):
            result = drill_result(lab, name, variant)
            assert result.passed, result.reasons


@pytest.mark.long
def test_without_the_relay_late_routers_lose_packets(tmp_path):
    with own_lab(tmp_path, LEASE, cluster=routed_config_file().read_text()) as lab:
        for router in ("r-sync0", "r-sync1"):
            rule = f"ip rule add ipproto udp dport {lab.config.routed.relay_port} blackhole"
            assert lab.spawn(router, rule.split()).wait() == 0
        result = drill_result(lab, "late-routers", "")
    assert not result.passed
    assert all(step.outage_ms > 4000 for step in result.steps)
    assert all(probe.missing for probe in result.probes if "udp" in probe.name)


def test_without_the_gate_both_checkers_find_the_split_brain(tmp_path):
    (result,) = drill(tmp_path, "run --routed freeze --without gate")["drills"]
    assert result["gate"]["dual_ms"] > 1000
    assert result["frames"]["dual_ms"] > 1000


@pytest.mark.long
def test_without_replication_tcp_flows_are_lost(tmp_path):
    (result,) = drill(tmp_path, "run --routed power-cut --variant heal --without sync")["drills"]
    assert {bool(probe["lost"]) for probe in result["probes"] if "tcp" in probe["name"]} == {True}


@pytest.mark.alone
def test_shards_keep_their_flows_through_all_steps(tmp_path):
    steps = drill(tmp_path, "--gateways 3 --flows 1000", SHARD_DRILLS)["steps"]
    failed = {step["step"]: step["failed"] for step in steps}
    assert failed == {"open": [], "rehash": [], "power-cut": [], "add-node": []}


@pytest.mark.long
def test_shards_without_replication_lose_flows_in_the_power_cut(tmp_path):
    words = "power-cut --gateways 3 --flows 1000 --without sync"
    opened, cut = drill(tmp_path, words, SHARD_DRILLS)["steps"]
    assert not opened["failed"]
    assert "no flow lost" in cut["failed"][0]

"""Change each key of cluster.yaml three times in a row by `hafwctl config apply`, under traffic.

The flows are translated and tracked strictly, so they end if their entries are lost. Each series
has its own lab, and can be run alone with ``-k``.
"""

import json
import sys
from pathlib import Path

import pytest

from hafw.config.changes import Effect, compare_configs
from hafw.config.on_role_file import without_commands
from hafw.config.running import recorded_config
from hafw.lab import bgp
from tests.support.changing_lab import DMZ_HOST, changing_lab
from tests.support.commands import well
from tests.support.config_series import (
    LIVE_SERIES,
    NODE_FILE,
    REFUSED_EDITS,
    RESTART_SERIES,
    configs_of,
)
from tests.support.network import on
from tests.support.routed_series import LIVE_ROUTED, RESTART_ROUTED
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.long,
    pytest.mark.alone,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("lab_alone"),
]
KINDS = ("snat udp", "snat icmp", "snat tcp-echo", "dnat tcp-echo")
HAFWCTL = (sys.executable, "-c", "from hafw.cli.main import main; main()")


def apply(cluster, config, directory, node):
    """Apply a configuration on a gateway, and return the exit code and the output."""
    cluster.write(config, directory)
    # Without --force, the return to an earlier text would be refused as an outdated copy.
    words = ("config", "apply", directory / "cluster.yaml", "--yes", "--force", "--json")
    return cluster.execute(node, *HAFWCTL, *words, timeout_s=400)


def apply_well(cluster, config, directory, number):
    code, output = apply(cluster, config, directory, cluster.gateways[number % 2])
    assert code == 0, output
    cluster.config = config
    for node in cluster.nodes:
        taken = recorded_config(cluster.lab.paths(node), "hafwd")
        assert taken == config or (node == "wit" and taken == without_commands(config)), node
    cluster.check_kernels()
    cluster.check_flows()


def check_effects(cluster, config):
    """Assert that the gateways do what the configuration says."""
    holder, group = cluster.active(), config.groups["main"]
    if "dmz" in group.vips:
        cluster.pings(*DMZ_HOST)
    cluster.pings(*(vip for of in config.groups.values() for vip in of.vips["lan"]))
    routes = json.loads(on(holder, "ip -json route show table all proto 104") or "[]")
    assert {at["dst"] for at in routes} == {str(route.to) for route in group.routes}
    for route in (route for route in group.routes if route.via):
        wanted = f"{route.to} via {route.via} dev {route.device}0 proto 104 src {route.source}"
        found = on(holder, f"ip route show table {route.table}")
        assert f"{wanted} metric {route.metric}" in found
    ports = {config.metrics.port, *([config.api.port] if config.api.enabled else [])}
    wait_for("the ports", lambda: all(f":{at} " in on(holder, "ss -ltn") for at in ports))
    daemons = {
        "acctd": config.accounting,
        "probed": config.runs_self_test,
        "syncd": config.sync.enabled,
    }
    expected = {(node, at) for node in cluster.gateways for at, runs in daemons.items() if runs}

    def running():
        pids = cluster.pids(*daemons)
        return {(node, at) for node in cluster.gateways for at in daemons if pids[node, at]}

    wait_for(lambda: f"{expected} run, not {running()}", lambda: running() == expected)


def check_members(cluster, config):
    """Assert that each gateway sends heartbeats to the configured nodes, on their links."""
    for node in cluster.gateways:
        peers = {config.node_name(at.node_id): at for at in cluster.leased(node).peers}
        assert set(peers) == set(config.nodes) - {node}
        paths = {path.name for at in peers.values() for path in at.links}
        assert paths - set(config.nodes[node].segments) == set(config.nodes[node].links)


@pytest.fixture
def edits(tmp_path):
    (tmp_path / "edits").mkdir()
    return tmp_path / "edits"


@pytest.mark.parametrize(
    "series",
    [
        pytest.param(name, marks=[pytest.mark.gate("lossless")] if name == "services" else [])
        for name in LIVE_SERIES
    ],
)
def test_live_changes_lose_no_packet(tmp_path, edits, series):
    with changing_lab(tmp_path, KINDS) as cluster:
        before, holder = cluster.undisturbed(), cluster.active()
        for node in cluster.gateways:
            Path(f"{NODE_FILE}.{node}").write_text("hello\n")
        for number, config in enumerate(configs_of(LIVE_SERIES[series])[1:]):
            apply_well(cluster, config, edits, number)
            check_effects(cluster, config)
            assert cluster.undisturbed() == before
        assert cluster.commands_run().count(f"always {holder} ACTIVE") == 1
        cluster.check_healthy()
        well("group", "move", "main", cluster.backup(), "--yes", "--wait", "20")
        cluster.check_flows()
        cluster.check_no_packet_was_lost()


@pytest.mark.parametrize("series", RESTART_SERIES)
def test_rolling_restarts_lose_no_connection(tmp_path, edits, series):
    with changing_lab(tmp_path, KINDS) as cluster:
        for number, config in enumerate(configs_of(RESTART_SERIES[series])[1:]):
            apply_well(cluster, config, edits, number)
            if series == "members":
                check_members(cluster, config)
        if series == "wiring":  # The manual's last step of giving a link another address.
            on("gw2", "ip -4 address flush dev sync1")
            on("gw2", f"ip address add {config.nodes['gw2'].links['sync1'].address} dev sync1")
        if series != "members":  # Its last node is never installed, which the status reports.
            cluster.check_healthy()


def wire_routed():
    for n in (1, 2):
        on(f"gw{n}", "ip link add dmz0 up type veth peer dmz1; ip link set dmz1 up")
        on(f"gw{n}", f"ip address add 10.3.{n}.10/24 dev dmz0")
        on(f"gw{n}", f"ip route add 10.1.0.0/16 via 10.1.{n}.1")  # For the link over the LAN.
    for host in ("r-lan", "r-wan", "gw1", "gw2"):
        bgp.start("bird", LIVE_ROUTED[1], host)


@pytest.mark.parametrize("series", [LIVE_ROUTED, RESTART_ROUTED], ids=["live", "restart"])
def test_routed_changes_while_the_replies_are_relayed(tmp_path, edits, series):
    with changing_lab(tmp_path, KINDS, config=series[0], wire=wire_routed) as cluster:
        cluster.lab.routers.point("wan", [cluster.backup()])
        for number, config in enumerate(series[1:]):
            apply_well(cluster, config, edits, number)
        cluster.check_healthy()
        if series is LIVE_ROUTED:
            cluster.check_no_packet_was_lost()


def test_refused_changes_change_nothing(tmp_path, edits):
    with changing_lab(tmp_path, KINDS) as cluster:
        before, text = cluster.undisturbed(), cluster.lab.config_file.read_text()
        for config in configs_of(REFUSED_EDITS)[1:]:
            code, output = apply(cluster, config, edits, "gw1")
            assert code == 1, output
            for change in compare_configs(cluster.config, config):
                if change.effect is Effect.REFUSED:
                    assert f"{change.text}: {change.reason}" in output
        assert (cluster.undisturbed(), cluster.lab.config_file.read_text()) == (before, text)
        cluster.check_no_packet_was_lost()

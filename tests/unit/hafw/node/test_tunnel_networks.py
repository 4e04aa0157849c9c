"""Test which networks of tunnels a gateway remembers, and what the gateways tell each other."""

import asyncio
from contextlib import suppress
from ipaddress import ip_network
from types import SimpleNamespace

import msgspec
import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.features.tunnels import guard as tunnel_guard
from hafw.features.tunnels.networks import (
    NETWORKS_MAX,
    RELEASE_S,
    UNDO_S,
    OtherRoute,
    Survey,
    TunnelMemory,
    TunnelNetwork,
)
from hafw.features.tunnels.rules import StoredNetworks, read_stored, store
from hafw.features.tunnels.survey import TunnelSurveyor
from hafw.ledger.decisions import Decision
from tests.support.config_edits import edited

BRANCH = TunnelNetwork("10.66.0.0/24", "vpn")
REMOVED = TunnelNetwork("10.67.0.0/24", "vpn")


def is_kept(entry, survey):
    memory = TunnelMemory([entry])
    memory.update(survey, now=0)
    memory.update(survey, now=RELEASE_S - 1)
    assert memory.networks == [entry]
    memory.update(survey, now=RELEASE_S)
    return memory.networks == [entry]


@pytest.mark.parametrize(
    ("table", "to", "is_connected", "stays"),
    [
        (254, "0.0.0.0/0", False, True),
        (254, "10.0.0.0/8", False, True),
        (254, "10.66.0.0/25", True, True),
        (254, "::/0", True, True),
        (100, "10.66.0.0/24", False, True),
        (254, "10.66.0.0/24", False, False),
        (254, "10.66.0.0/16", True, False),
    ],
)
def test_only_its_own_route_or_a_segment_releases_a_network(table, to, is_connected, stays):
    others = [OtherRoute(table, ip_network(to), is_connected)]
    assert is_kept(BRANCH, Survey(others=others)) == stays
    assert is_kept(BRANCH, Survey(others=others, down=["vpn"]))
    assert is_kept(BRANCH, Survey([BRANCH], others))


def test_a_default_route_is_forgotten_only_if_the_tunnel_works_without_it():
    half = TunnelNetwork("128.0.0.0/1", "vpn")
    assert is_kept(half, Survey(down=["vpn"]))
    assert not is_kept(half, Survey())
    assert is_kept(TunnelNetwork("0.0.0.0/0", "vpn", table=100), Survey())


def test_an_undo_takes_back_only_the_networks_that_its_revision_has_brought():
    memory = TunnelMemory()
    memory.update(Survey([BRANCH], revision=4), now=0)
    memory.update(Survey([BRANCH, REMOVED], revision=5), now=1)
    memory.update(Survey(revision=5, is_undone=True), now=2)
    assert [entry.to for entry in memory.networks] == [BRANCH.to]


def test_a_network_that_outlasts_an_undo_stays_after_a_boot():
    memory = TunnelMemory()
    for now in (0, UNDO_S):
        memory.update(Survey([BRANCH], revision=5, is_undone=True), now=now)
    booted = TunnelMemory(memory.networks)
    booted.update(Survey(revision=5, is_undone=True), now=0)
    assert booted.networks == [BRANCH]


def test_an_endpoint_is_remembered_when_its_route_goes_first():
    memory = TunnelMemory([TunnelNetwork(BRANCH.to, "vpn", endpoints=("10.66.0.1/32",))])
    memory.update(Survey([BRANCH]), now=0)
    assert memory.networks[0].endpoints == ("10.66.0.1/32",)


def test_at_the_limit_the_oldest_unclaimed_network_is_forgotten():
    many = [TunnelNetwork(f"10.{n // 256}.{n % 256}.0/24", "vpn") for n in range(NETWORKS_MAX)]
    memory = TunnelMemory(many)
    memory.update(Survey([many[0], BRANCH]), now=0)
    assert memory.networks == [many[0], *many[2:], BRANCH]


@pytest.mark.parametrize("to", ["10.66.0.1/24", "branch", "fe80::%eth0/64"])
def test_a_report_with_an_invalid_network_is_refused(to):
    encoded = msgspec.msgpack.encode({"claimed": [{"to": to, "tunnel": "vpn"}]})
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(encoded, type=tunnel_guard.TunnelReport)


@pytest.mark.parametrize("is_new", [False, True])
def test_a_backup_without_the_tunnel_guards_the_networks_of_the_active(
    is_new, monkeypatch, tmp_path
):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    config = edited({"devices.vpn": {"device": "tun0", "group": "main", "active_only": True}})
    handlers = {}
    guarded = []
    monkeypatch.setattr(tunnel_guard, "guard_networks", guarded.append)
    monkeypatch.setattr(tunnel_guard, "guard_stored_networks", lambda paths: None)

    async def ask_about(name, topic, request, timeout_s):
        return await handlers[name](request)

    def gateway(name, other, survey, stored):
        paths = NodePaths(name)
        paths.lib.mkdir()
        if stored is not None:
            store(paths, StoredNetworks(stored))
        channel = SimpleNamespace(
            serve=lambda topic, handler: handlers.update({name: handler}), ask_about=ask_about
        )
        peers = SimpleNamespace(
            config=config, paths=paths, channel=channel, others=[other], heard=lambda: [other],
            leased=None,
        )  # fmt: skip
        monkeypatch.setattr(TunnelSurveyor, "survey", lambda self, setups: survey)
        services = SimpleNamespace(tunnel_setups=dict)
        return tunnel_guard.TunnelGuard(peers, services, Decision, structlog.get_logger())

    async def run():
        await gateway("gw1", "gw2", Survey([BRANCH]), [REMOVED]).reconcile()
        backup = gateway("gw2", "gw1", Survey(down=["vpn"]), None if is_new else [])
        task = asyncio.create_task(backup.run())
        async with asyncio.timeout(10):
            while not ((stored := read_stored(NodePaths("gw2"))) and stored.networks):
                await asyncio.sleep(0.01)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        return stored.networks

    wanted = [REMOVED, BRANCH] if is_new else [BRANCH]
    assert asyncio.run(run()) == wanted
    assert guarded[-1] == wanted

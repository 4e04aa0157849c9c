"""Test which peers a tunnel contacts when its line comes up after the takeover."""

import asyncio
from ipaddress import IPv4Interface

import structlog
from msgspec.structs import replace

from hafw.base.paths import NodePaths
from hafw.features.tunnels.takeover import TunnelTakeover
from hafw.features.uplinks.line_state import LineState
from hafw.runtime.component import LinesChanged
from hafw.status.report import PeerEndpoint
from tests.support.checks import with_providers


def test_a_peer_that_the_takeover_could_not_reach_is_contacted_again(monkeypatch):
    config = with_providers(devices={"vpn": {"device": "wg0", "group": "main"}})
    tunnels = TunnelTakeover(config, "gw1", NodePaths("gw1"), structlog.get_logger())
    called = []

    async def wg(*arguments, given=""):
        if arguments[0] == "set":
            called.append(set(arguments) & {"near", "gone"})
        return "[Peer]\nPublicKey = near\n[Peer]\nPublicKey = gone\n"

    monkeypatch.setattr(tunnels, "_wg", wg)
    near = PeerEndpoint("vpn", "near", "198.18.0.1:1", live=True)
    tunnels.memory.heard([near, PeerEndpoint("vpn", "gone", "198.18.0.2:1")])
    asyncio.run(tunnels._take_over("vpn", "wg0"))
    tunnels.memory.seen([replace(near, live=False)])
    asyncio.run(tunnels._take_over("vpn", "wg0"))
    assert called == [{"near"}, {"near"}]


def test_the_awaited_peers_are_contacted_when_the_only_line_comes_up(monkeypatch):
    config = with_providers(devices={"vpn": {"device": "wg0", "group": "main"}})
    group = config.groups["main"].index
    lines = {"dsl": LineState("ppp0")}
    log = structlog.get_logger()
    tunnels = TunnelTakeover(config, "gw1", NodePaths("gw1"), log, lines=lambda: lines)
    active = set()
    calls = []

    async def wg(*arguments, given=""):
        if arguments[0] == "set":
            calls.append(arguments)
        return "[Peer]\nPublicKey = near\n" if arguments[0] == "showconf" else None

    async def list_tunnels():
        return [("vpn", "wg0", group)]

    def calls_after_a_pass():
        tunnels.on_event(LinesChanged())
        asyncio.run(tunnels.reconcile())
        return len(calls)

    monkeypatch.setattr(tunnels, "_has_wg", True)
    monkeypatch.setattr(tunnels, "_wg", wg)
    monkeypatch.setattr(tunnels, "_list_tunnels", list_tunnels)
    monkeypatch.setattr(tunnels, "_active_groups", lambda: frozenset(active))
    assert calls_after_a_pass() == 0
    tunnels.memory.heard([PeerEndpoint("vpn", "near", "198.18.0.1:1", live=True)])
    active.add(group)
    assert calls_after_a_pass() == 1
    lines["dsl"] = LineState("ppp0", addresses=(IPv4Interface("198.18.1.1/32"),))
    assert calls_after_a_pass() == 2
    assert calls_after_a_pass() == 2

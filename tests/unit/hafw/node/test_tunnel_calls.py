"""Test which peers a tunnel contacts when its line comes up after the takeover."""

import asyncio

import structlog
from msgspec.structs import replace

from hafw.node.network.tunnels import TunnelTakeover
from hafw.paths import NodePaths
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

"""The files and commands of BIRD, which the feature `bgp` runs on the gateways and on the LAN."""

import asyncio
import json

from hafw.config.model import ClusterConfig
from hafw.features.roles.neighbours import read_sessions
from hafw.lab import bgp
from tests.site.features import BGP_SEGMENT, cluster_text
from tests.site.paths import ROUTER, transit

ROUTER_AS = 65001


def command(program, *arguments):
    directory, variables = bgp._installation("bird")
    settings = [f"{name}={value}" for name, value in variables.items()]
    return ["env", *settings, directory / program, *arguments]


def configurations(state):
    """Return the manual's bird.conf for each gateway, and the lab's for the router."""
    config = ClusterConfig.model_validate(json.loads(cluster_text(state.features)))
    texts = {}
    everyone = []
    for name in state.gateways:
        ends = (transit(BGP_SEGMENT, config.nodes[name].id, number) for number in (1, ROUTER))
        sessions = [
            bgp.Peering(BGP_SEGMENT, name, own.ip, BGP_SEGMENT, router.ip, ROUTER_AS)
            for own, router in zip(*ends, strict=True)
        ]
        texts[name] = "\n".join(bgp._bird_gateway(config, sessions, sessions[0].address))
        everyone += sessions
    texts[BGP_SEGMENT] = "\n".join(bgp._bird_router(everyone, everyone[0].router_address))
    return texts


def unsettled_sessions(state, control):
    """Return the router's addresses whose session is down on a working port, or the reverse."""
    sessions = asyncio.run(read_sessions("bird", str(control)))
    expected = {
        str(address.ip)
        for name in state.present_gateways
        for address in transit(BGP_SEGMENT, state.gateways.index(name) + 1, ROUTER)
        if state.passes(name, BGP_SEGMENT)
    }
    return sorted(expected ^ {session.local_address for session in sessions})

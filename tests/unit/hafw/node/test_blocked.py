"""Test which groups are blocked by foreign nftables chains, and how hafw-leased is informed."""

import asyncio
from typing import cast

import structlog
from msgspec import structs
from msgspec.structs import replace

from hafw.features.network import foreign_chains
from hafw.features.network.foreign_chains import ForeignChainMonitor, blocked_groups
from hafw.kernel.nft.blocking_chains import BlockingChain
from hafw.runtime.component import ForeignRulesChanged, LeasedPolled
from hafw.runtime.faults import FaultSource
from hafw.status.causes import find_causes
from tests.support.node_facts import CONFIG, document, healthy, leased

FOUR = BlockingChain("ip", "filter", "FORWARD", (4,))
SIX = BlockingChain("ip6", "filter", "FORWARD", (6,))


def test_a_group_is_blocked_if_it_has_vips_of_the_family():
    assert blocked_groups(CONFIG, "gw1", []) == {}
    assert blocked_groups(CONFIG, "gw1", [SIX, FOUR]) == {1: SIX.condition}
    assert blocked_groups(CONFIG, "wit", [FOUR]) == {}
    group = CONFIG.groups["main"]
    vips = {name: [vip for vip in vips if vip.version == 4] for name, vips in group.vips.items()}
    old = CONFIG.model_copy(update={"groups": {"main": group.model_copy(update={"vips": vips})}})
    assert blocked_groups(old, "gw1", [SIX]) == {}


def test_leased_is_told_again_and_again_and_once_that_it_is_over(monkeypatch):
    monkeypatch.setattr(foreign_chains, "REPEAT_S", 0.01)
    monkeypatch.setattr(foreign_chains, "REST_S", 0.001)
    there, told = [FOUR], []

    class Leased:
        def tell_blocked(self, _withheld, dropped):
            told.append({fault.group: fault.condition for fault in dropped})

    async def watch():
        log = structlog.get_logger()
        chains = ForeignChainMonitor(
            CONFIG, "gw1", cast(FaultSource, Leased()), lambda: list(there), log
        )
        running = asyncio.create_task(chains.run())
        while len(told) < 3:
            await asyncio.sleep(0.001)
        there.clear()
        chains.on_event(ForeignRulesChanged())
        while {} not in told:
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.1)
        running.cancel()

    asyncio.run(asyncio.wait_for(watch(), 30))
    assert told[:3] == [{1: FOUR.condition}] * 3
    assert told[-1] == {}
    assert told.count({}) == 1, "nobody is told for ever that nothing is wrong"


DEAF = BlockingChain("inet", "mine", "input", (4, 6), ports=(7410, 7411, 7412, 7413))


def test_a_node_whose_own_filter_drops_heartbeats_is_the_one_to_mend():
    def alarms(status):
        async def look():
            log = structlog.get_logger()
            chains = ForeignChainMonitor(
                CONFIG, "gw2", cast(FaultSource, None), lambda: [DEAF], log
            )
            await chains._read_chains()
            chains.on_event(LeasedPolled(status))
            return chains.conditions()

        return asyncio.run(look())

    assert blocked_groups(CONFIG, "gw2", [DEAF]) == {}, "what is forwarded passes no input chain"
    status = leased("gw2", holder="-")
    assert alarms(status) == [], "who is heard is not dropped"
    silent = [structs.replace(peer, alive=False) for peer in status.peers]
    status = structs.replace(status, peers=silent)
    nodes = healthy()
    nodes["gw2"] = replace(nodes["gw2"], leased=status, conditions=alarms(status))
    found = [row for row in find_causes(document(nodes)["problems"]) if row["scope"] != "main"]
    assert [(row["scope"], row["code"]) for row in found] == [("gw2", "chain_drops_heartbeats")]
    assert found[0]["do"].startswith("on gw2: nft 'insert rule inet mine input ")

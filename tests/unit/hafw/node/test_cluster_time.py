"""Test live lists and revisions between gateways whose system clocks are wrong."""

import asyncio
from contextlib import nullcontext
from contextvars import ContextVar
from ipaddress import ip_address
from shutil import copytree, rmtree
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hafw.base.paths import NodePaths
from hafw.features.lists import live_lists
from hafw.features.lists.list_sharing import ListSharing
from hafw.kernel import clock
from hafw.ledger.decisions import (
    AnnounceDecision,
    CompileSummary,
    OfferDecision,
    Revision,
    ShareLists,
    TryPack,
)
from hafw.ledger.files import LEDGER, PolicyStore, encode_with_checksum
from hafw.lists.spans import DELETED, FOREVER, active_spans, spans_of
from hafw.policy.sets import kernel_sets
from hafw.revisions.changes import RevisionChange
from hafw.revisions.exchange import PeerExchange
from hafw.revisions.follower import RevisionFollower
from hafw.runtime import peers

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
START = 4_000_000_000_000
SET = "live_x_4"
A, B = "198.18.0.1", "198.18.0.3"
ERRORS = pytest.mark.parametrize("error_ms", [-START, -DAY, DAY, 3650 * DAY])
NODE = ContextVar("node")


def span(address, stamp):
    return spans_of([(int(ip_address(address)),) * 2], 4, stamp)


class Gateway:
    """A machine with its own clocks, and the parts of hafwd that exchange lists and decisions."""

    def __init__(self, site, name):
        self.site, self.name = site, name
        self.error_ms, self.is_synchronized, self.is_on = 0, False, False
        self.booted_ms = site.now_ms

    def boot(self, error_ms=0):
        self.booted_ms, self.error_ms, self.is_on = self.site.now_ms, error_ms, True
        NODE.set(self)
        paths = NodePaths(self.name)
        self.store = PolicyStore(paths)
        policy = SimpleNamespace(in_force=False, loading=False, loads=0)
        policy.own_change = lambda heavy: nullcontext()
        self.lists = live_lists.LiveLists(None, self.store, policy)
        self.peers = peers.GatewayPeers(self.site.config, paths)
        self.peers.channel = SimpleNamespace(ask=self.send, listen=self.nothing)
        self.ask = self.peers.ask
        self.follower = RevisionFollower(self, self.store.ledger(), booted=True)
        ListSharing(self.peers, self.store, policy, self.lists, lambda: True, None)
        self.peers.register(self.answer, AnnounceDecision, TryPack, OfferDecision)
        self.loop = PeerExchange(self.peers, self.follower, self.lists, lambda _: 0, self.nothing)
        self.loop.devices_checked = self.loop.has_asked = True

    async def send(self, name, request, _within_s):
        other = self.site.gateways[name]
        if self.site.is_split or not other.is_on:
            return None
        NODE.set(other)
        answer = await other.serve(request)
        NODE.set(self)
        return answer

    async def serve(self, request):
        return await self.peers._serve(request)

    async def answer(self, request):
        return replace(await self.follower.answer(request), lists=self.lists.hash)

    async def nothing(self, *_, **__):
        return None

    agreed = fetch = nothing

    def now(self):
        return clock.boot_ms() / 1000

    def heard(self):
        return []

    async def keep(self):
        self.store.write(LEDGER, encode_with_checksum(self.follower.ledger))

    async def try_pack(self, _pack):
        return CompileSummary()

    async def decide(self, pack):
        NODE.set(self)
        now_s = self.lists.clock.now_ms() / 1000
        change = RevisionChange(self.follower, self.peers.names, pack, now_s, lambda: True)
        await change.begin()
        await change.decide((Revision(1, pack * 64, by=self.name),))

    async def change(self, address, lifetime):
        NODE.set(self)
        reading = self.lists.clock.read()
        until = lifetime if lifetime in (DELETED, FOREVER) else reading.now_ms + lifetime
        update = await self.lists.stamped({SET: span(address, (reading.now_ms, until))})
        await self.ask(self.peers.names, ShareLists(update, clock=reading))

    def listed(self):
        """Return the minutes that each address has left, as another process would read them."""
        NODE.set(self)
        now_ms = kernel_sets.ClusterClock(self.store).now_ms()
        spans = active_spans(kernel_sets.read_lists(self.store).get(SET, []), now_ms)
        return {
            str(ip_address(start)): None if until == FOREVER else round((until - now_ms) / MINUTE)
            for start, _, (_, until) in spans
        }


class Site:
    def __init__(self, names):
        self.now_ms, self.is_split = START, False
        nodes = {name: SimpleNamespace(role="gateway", links={}, id=0) for name in names}
        self.config = SimpleNamespace(nodes=nodes, services={}, groups={})
        self.gateways = {name: Gateway(self, name) for name in names}

    async def wait(self, duration_ms=0):
        for step_ms in (duration_ms, 10_000, 0):
            self.now_ms += step_ms
            for gateway in self.gateways.values():
                if gateway.is_on:
                    NODE.set(gateway)
                    for name in gateway.peers.others:
                        await gateway.loop._exchange_with(name)
                    await gateway.loop.reconcile()

    def listed(self):
        first, *others = (gateway.listed() for gateway in self.gateways.values() if gateway.is_on)
        assert all(other == first for other in others)
        return first


@pytest.fixture
def site(tmp_path, monkeypatch):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    site = Site(["gw1", "gw2"])
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(clock, "boot_ms", lambda: site.now_ms - NODE.get().booted_ms)
    monkeypatch.setattr(clock, "boot_id", lambda: str(NODE.get().booted_ms))
    monkeypatch.setattr(clock, "system_ms", lambda: site.now_ms + NODE.get().error_ms)
    monkeypatch.setattr(clock, "is_synchronized", lambda: NODE.get().is_synchronized)
    monkeypatch.setattr(kernel_sets, "live_sets", list)
    return site


async def started(site):
    for gateway in site.gateways.values():
        gateway.boot()
    await site.wait()
    return site.gateways.values()


def scenario(test):
    """Run an asynchronous test."""

    def run(*args, **kwargs):
        asyncio.run(test(*args, **kwargs))

    run.__wrapped__ = test
    return run


@ERRORS
@scenario
async def test_a_step_of_a_clock_changes_no_timeout_and_is_reported(site, error_ms):
    gw1, gw2 = await started(site)
    await gw1.change(A, HOUR)
    gw2.error_ms = error_ms
    await gw2.change(B, HOUR)
    await site.wait(20 * MINUTE)
    assert site.listed() == {A: 40, B: 40}
    (warning,) = gw1.loop.conditions()
    assert warning.fields == {
        "peer": "gw2",
        "offset_s": abs(error_ms) // 1000,
        "fast": error_ms > 0,
    }
    gw2.error_ms = 0
    await site.wait(40 * MINUTE)
    assert site.listed() == {}
    assert gw1.loop.conditions() == gw2.loop.conditions() == []


@ERRORS
@pytest.mark.parametrize("is_first", [False, True])
@scenario
async def test_bans_keep_their_time_if_a_gateway_boots_alone(site, error_ms, is_first):
    gw1, gw2 = await started(site)
    await gw1.change(A, 10 * HOUR)
    gw2.is_on = False
    await site.wait(5 * HOUR)
    site.is_split = True
    gw2.boot(error_ms)
    assert gw2.listed() == {A: 600}
    await gw2.change(B, HOUR)
    await site.wait(10 * MINUTE)
    site.is_split = False
    if is_first:
        NODE.set(gw2)
        await gw2.loop._exchange_with("gw1")
    await site.wait()
    assert site.listed() == {A: 290, B: 50}


@ERRORS
@pytest.mark.parametrize("later", ["gw1", "gw2"])
@scenario
async def test_the_later_change_wins_after_a_split(site, error_ms, later):
    gw1, gw2 = await started(site)
    await gw1.change(A, HOUR)
    gw2.is_on = False
    await site.wait(DAY)
    site.is_split = True
    gw2.boot(error_ms)
    first, second = (gw2, gw1) if later == "gw1" else (gw1, gw2)
    await first.change(A, FOREVER)
    await first.change(B, DELETED)
    await first.decide("f")
    await site.wait()
    await second.change(A, DELETED)
    await second.change(B, FOREVER)
    await second.decide("a")
    site.is_split = False
    await site.wait()
    assert site.listed() == {B: None}
    for gateway in (gw1, gw2):
        assert gateway.follower.head.last.by == later
        assert [lost.original.by for lost in gateway.follower.ledger.overruled] == [first.name]


@scenario
async def test_what_a_gateway_did_before_its_boot_does_not_become_later(site):
    gw1, gw2 = await started(site)
    site.is_split = True
    await gw2.change(A, FOREVER)
    await gw2.decide("f")
    gw2.is_on = False
    await site.wait()
    await gw1.change(A, DELETED)
    await gw1.decide("a")
    await site.wait(DAY)
    site.is_split = False
    gw2.boot()
    await site.wait()
    assert site.listed() == {}
    assert gw2.follower.head.last.by == "gw1"


@ERRORS
@pytest.mark.parametrize("is_replacement", [False, True])
@scenario
async def test_a_new_gateway_changes_no_timeout(site, error_ms, is_replacement):
    gw1, gw2 = site.gateways.values()
    gw1.boot()
    if is_replacement:
        await started(site)
        gw2.is_on = False
        rmtree(NodePaths("gw2").lib)
    await gw1.change(A, HOUR)
    await site.wait(10 * MINUTE)
    gw2.boot(error_ms)
    await site.wait()
    assert site.listed() == {A: 50}


@ERRORS
@scenario
async def test_a_power_cut_of_all_gateways_counts_once_a_clock_is_synchronized(site, error_ms):
    for gateway in site.gateways.values():
        gateway.is_synchronized = True
    gw1, gw2 = await started(site)
    await gw1.change(A, 10 * HOUR)
    site.now_ms += 5 * HOUR
    for gateway in (gw1, gw2):
        gateway.is_synchronized = False
        gateway.boot(error_ms)
    await gw2.change(B, HOUR)
    await site.wait()
    assert site.listed() == {A: 600, B: 60}
    gw1.error_ms, gw1.is_synchronized = 0, True
    await site.wait()
    assert site.listed() == {A: 300, B: 60}


@pytest.mark.parametrize("is_old_disk", [False, True])
@scenario
async def test_a_removed_entry_does_not_return_with_an_old_gateway(site, tmp_path, is_old_disk):
    gw1, gw2 = await started(site)
    await gw1.change(A, FOREVER)
    await gw1.change(B, FOREVER)
    copytree(NodePaths("gw2").lib, tmp_path / "disk")
    gw2.is_on = is_old_disk
    await gw1.change(A, DELETED)
    await site.wait(40 * DAY)
    assert len(gw1.lists.spans[SET]) == (1 if is_old_disk else 2)
    copytree(tmp_path / "disk", NodePaths("gw2").lib, dirs_exist_ok=True)
    gw2.boot()
    await site.wait()
    assert site.listed() == {B: None}
    assert len(gw1.lists.spans[SET]) == len(gw2.lists.spans[SET]) == 1


@scenario
async def test_an_old_entry_that_only_the_absent_gateway_has_is_kept(site):
    gw1, gw2 = await started(site)
    site.is_split = True
    await gw2.change(A, FOREVER)
    await gw1.change(B, DELETED)
    await site.wait(40 * DAY)
    site.is_split = False
    await site.wait()
    assert site.listed() == {A: None}

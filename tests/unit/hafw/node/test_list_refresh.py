"""Test how two gateways refresh lists, with real stores and a fake clock, worker and kernel."""

import asyncio
from contextlib import nullcontext
from ipaddress import ip_address
from types import SimpleNamespace

import msgspec
import pytest
import structlog

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.features.lists import list_refresh, live_lists
from hafw.features.lists.list_refresh import ListRefresher
from hafw.kernel import clock
from hafw.ledger.decisions import PolicyAnswer, Request, ShareLists
from hafw.ledger.files import LISTS, SOURCES, PolicyStore
from hafw.lists import refreshes
from hafw.lists.list_sources import ListSource
from hafw.lists.refreshes import FetchResult, HostAnswer, HostRecord, Validators
from hafw.lists.spans import (
    FORMER,
    REVOKED,
    active_spans,
    whole_content,
)
from hafw.policy.sets import kernel_sets
from hafw.policy.sets.list_names import span_texts
from hafw.revisions.refused_flows import changed_spans

FEED = ListSource(600, "https://me:s3cret@feeds.test/s3cret")
NAMES = ListSource(60, hosts=("a.test", "b.test"), keep_s=300)
A, B, C, SIX = "198.18.0.1", "198.18.0.3", "198.18.0.5", "2001:db8::1"
GONE = HostAnswer(error="DNS has no address")
SETS = refreshes.set_names("x")


class Site:
    """Two gateways, and the Internet as a feed and a table of names."""

    def __init__(self, monkeypatch):
        self.now_s, self.order, self.online = 1_800_000_000.0, ["gw1", "gw2"], {"gw1", "gw2"}
        self.feed, self.dns = [A, SIX], {"a.test": [A, SIX], "b.test": [B]}
        self.sources = {name: {"x": FEED} for name in self.order}
        self.fetches, self.batches, self.heavy, self.nodes = [], [], [], {}
        self.cut, self.on_step = False, lambda: None
        monkeypatch.setattr(list_refresh, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        for name in ("boot_ms", "system_ms"):
            monkeypatch.setattr(clock, name, lambda: int(self.now_s * 1000))
        monkeypatch.setattr(kernel_sets, "live_sets", SETS.values)
        monkeypatch.setattr(live_lists, "send_batch", self.batches.append)
        for name in self.order:
            self.start(name)

    def start(self, name):
        store = PolicyStore(NodePaths(name))
        policy = SimpleNamespace(in_force=False, loading=False, loads=0)
        policy.own_change = lambda heavy: nullcontext(self.heavy.append(heavy))
        live = live_lists.LiveLists(None, store, policy)
        refresher = ListRefresher(
            name, store, live, lambda: self.sources[name], lambda: self.order,
            lambda names, request: self.ask(name, names, request), structlog.get_logger(),
            lambda task: self.fetch(name, task),
        )  # fmt: skip
        self.nodes[name] = SimpleNamespace(store=store, live=live, refresher=refresher)

    def use(self, source):
        self.sources = {name: {"x": source} for name in self.sources}

    async def ask(self, sender, names, request):
        request, answers = (
            msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=Request),
            {},
        )
        for name in (n for n in names if n in self.nodes and (n == sender or not self.cut)):
            self.on_step()
            if isinstance(request, ShareLists):
                answers[name] = await self.nodes[name].live.merge(request.lists) or PolicyAnswer()
            else:
                answers[name] = await self.nodes[name].refresher.answer(request)
        return answers

    async def fetch(self, name, task):
        self.fetches.append((name, task))
        await asyncio.sleep(0)
        self.on_step()
        if name not in self.online:
            return FetchResult("no route")
        if task.source.hosts:
            known = {host: self.dns.get(host, ()) for host in task.source.hosts}
            answers = {
                host: GONE if found is None else answer(*found) for host, found in known.items()
            }
            return FetchResult(hosts=answers)
        if task.validators == (validators := Validators(str(hash((*self.feed,))))):
            return FetchResult(unmodified=True)
        ranges = {
            family: b"".join(
                2 * a.packed for a in map(ip_address, self.feed) if a.version == family
            )
            for family in SETS
        }
        return FetchResult(ranges=ranges, validators=validators)

    async def tick(self, after_s=0.0):
        """Let time pass and every gateway act; return the gateways that have fetched."""
        self.now_s += after_s
        self.fetches.clear()
        refreshers = [node.refresher for node in self.nodes.values()]
        await asyncio.gather(*(r.refresh_if_due(name) for r in refreshers for name in r.due()))
        return [name for name, _ in self.fetches]

    async def exchange_lists(self):
        for one, other in (("gw1", "gw2"), ("gw2", "gw1")):
            await self.nodes[one].live.merge(self.nodes[other].live.encoded())

    def entries(self):
        """Return the entries on the gateways' disks, which must be the same on all."""
        first, *others = (kernel_sets.read_lists(node.store) for node in self.nodes.values())
        assert all(other == first for other in others)
        listed = {f: active_spans(first.get(name, []), FORMER) for f, name in SETS.items()}
        return [text for family, spans in listed.items() for text in span_texts(spans, family)]

    def unlisted(self, end):
        """Return the addresses that the second gateway has as FORMER or REVOKED."""
        lists = kernel_sets.read_lists(self.nodes["gw2"].store)
        return [
            str(ip_address(start))
            for name in SETS.values()
            for start, _, (_, until) in lists.get(name, [])
            if until == end
        ]

    def codes(self):
        return [one.code for node in self.nodes.values() for one in node.refresher.conditions()]


def answer(*addresses, failed=()):
    packed = tuple(ip_address(one).packed for one in addresses)
    return HostAnswer(packed, failed) if packed else HostAnswer((), (4, 6), "DNS fails")


@pytest.fixture
def site(tmp_path, monkeypatch):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr("os.fsync", lambda _: None)
    return Site(monkeypatch)


def scenario(steps):
    def test(site):
        asyncio.run(steps(site))

    return test


@scenario
async def test_the_active_gateway_fetches_once_for_all(site):
    site.order.reverse()
    assert await site.tick() == ["gw2"]
    assert site.entries() == [A, SIX]
    assert len(site.batches) == 2  # One transaction on each gateway, for both IP versions.
    assert await site.tick(599) == []
    for node in site.nodes.values():
        row = {"source": "https://feeds.test/...", "age_s": 599, "by": "gw2", "error": None}
        assert node.refresher.rows() == {"x": row}
        assert b"s3cret" not in node.store.path(SOURCES).read_bytes()
    site.feed = [B]
    assert await site.tick(1) == ["gw2"]
    assert site.entries() == [B]


@scenario
async def test_a_reboot_fetches_nothing_and_a_failover_keeps_the_etag(site):
    await site.tick()
    for name in site.order:
        site.start(name)
    assert await site.tick(10) == []
    del site.nodes["gw1"]
    site.batches.clear()
    assert await site.tick(600) == ["gw2"]
    assert site.fetches[0][1].validators.etag
    assert (site.entries(), site.batches) == ([A, SIX], [])
    site.start("gw1")
    assert await site.tick(10) == []


@scenario
async def test_a_gateway_without_a_route_is_no_problem(site):
    for online in ("gw1", "gw2"):
        site.online, site.feed = {online}, [*site.feed[:1], f"2001:db8::{online[-1]}"]
        assert (await site.tick(600))[-1] == online
        assert (site.entries(), site.codes()) == (site.feed, [])


@scenario
async def test_failures_keep_the_entries_back_off_and_are_reported_once(site):
    site.online = set()
    await site.tick()
    assert site.codes() == ["list_not_loaded"]
    site.online = {"gw1"}
    await site.tick(5)
    assert site.codes() == []
    site.online = set()
    assert await site.tick(600) == ["gw1", "gw2"]
    assert site.codes() == ["list_refresh_failed"]
    tried = [5 * step for step in range(1, 17) if "gw1" in await site.tick(5)]
    assert tried == [5, 15, 35, 75]
    await site.tick(1200)
    assert (site.entries(), site.codes()) == ([A, SIX], ["list_stale"])
    site.online = {"gw1"}
    site.nodes["gw1"].refresher.retry_now()
    assert await site.tick() == ["gw1"]
    assert site.codes() == []
    assert site.nodes["gw2"].refresher.rows()["x"]["error"] is None


@scenario
async def test_after_a_partition_the_later_content_wins_completely(site):
    site.cut, site.online = True, {"gw1"}
    await site.tick()
    site.online, site.feed = {"gw2"}, [B, C]
    await site.tick(5)
    site.cut = False
    await site.exchange_lists()
    assert site.entries() == [B, C]


@scenario
async def test_a_changing_feed_leaves_nothing_behind_and_writes_only_differences(site):
    steady = [f"198.18.{n >> 7}.{2 * n & 255}" for n in range(300)]
    for turn in range(4):
        site.feed = [*steady, f"198.19.0.{turn}"]
        await site.tick(600)
    assert sum(map(len, site.nodes["gw1"].live.spans.values())) == 2 * len(site.feed) + 2
    assert len(site.batches[-1]) < 300


@scenario
async def test_a_large_change_is_written_in_steps_and_a_larger_one_is_refused(site):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel_sets, "ATOMIC_SPANS_MAX", 1)
        patch.setattr(live_lists, "SPANS_MAX", live_lists.RESERVED_SPANS + 6)
        site.feed = [A, B]
        await site.tick()
        assert len(site.batches) > 2
        site.feed = [A, B, C]
        await site.tick(600)
    assert (site.entries(), site.codes()) == ([A, B], ["list_refresh_failed"])


@scenario
async def test_a_short_list_beside_a_long_one_needs_no_long_lease(site):
    long = [(n.to_bytes(4), (n + 1).to_bytes(4), (1, 1 << 62)) for n in range(0, 3000, 2)]
    for node in site.nodes.values():
        await node.live.merge(msgspec.msgpack.encode({"live_y_4": long}))
    await site.tick()
    assert site.heavy == [True, True, False, False]


@scenario
async def test_lost_entries_are_downloaded_whatever_the_etag(site):
    await site.tick()
    for name in site.order:
        site.nodes[name].store.path(LISTS).unlink()
        site.start(name)
    await site.tick(1)
    assert (site.entries(), await site.tick(5)) == ([A, SIX], [])


@scenario
async def test_changes_by_hand_end_when_a_list_gets_its_source_back(site):
    await site.tick()
    site.sources = {name: {} for name in site.order}
    await site.tick()
    emptied = {SETS[4]: whole_content([], 4, int(site.now_s * 1000) + 1)}
    await site.ask("gw1", site.order, ShareLists(msgspec.msgpack.encode(emptied)))
    site.use(FEED)
    assert (await site.tick(1), site.entries()) == (["gw1"], [A, SIX])


@scenario
async def test_a_new_source_waits_for_the_active_gateway_s_policy_but_not_forever(site):
    await site.tick()
    site.sources["gw2"], site.feed = {"x": ListSource(600, "https://other.test/")}, [C]
    assert await site.tick() == []
    assert await site.tick(list_refresh.LOADING_S) == ["gw2"]
    site.sources["gw1"] = site.sources["gw2"]
    assert (await site.tick(), site.entries()) == ([], [C])


@scenario
async def test_a_download_for_a_source_that_is_gone_is_dropped(site):
    site.on_step = lambda: site.fetches and site.use(NAMES)
    await site.tick()
    assert site.entries() == []


@scenario
async def test_a_clock_that_was_ahead_does_not_stop_the_refreshes(site):
    await site.tick(86400)
    site.feed = [B]
    site.now_s -= 86400
    for name in site.order:
        site.start(name)
    assert (await site.tick(), site.entries(), await site.tick(5)) == (["gw1"], [B], [])


@scenario
async def test_an_operator_can_try_and_force_a_refresh(site):
    await site.tick()
    site.feed, refresh = [B], site.nodes["gw2"].refresher.refresh_now
    assert ((await refresh("x", dry_run=True))["changed"], site.entries()) == (True, [A, SIX])
    assert ((await refresh("x", dry_run=False))["changed"], site.entries()) == (True, [B])
    assert not (await refresh("x", dry_run=False))["changed"]
    assert [(name, task.validators) for name, task in site.fetches] == [("gw1", Validators())] * 4
    site.online = set()
    assert ((await refresh("x", dry_run=False))["error"], site.codes()) == (
        "gw1, gw2: no route",
        [],
    )
    with pytest.raises(RefusedError):
        await refresh("y", dry_run=False)


@pytest.mark.parametrize("source", [FEED, NAMES], ids=["url", "hosts"])
@pytest.mark.parametrize("step", range(8))
def test_a_kill_at_any_step_leaves_the_old_or_the_new_entries(site, source, step):
    class KilledError(Exception):
        pass

    steps = iter(range(99))

    def kill():
        if next(steps) == step:
            raise KilledError

    async def run():
        site.use(msgspec.structs.replace(source, keep_s=0))
        site.dns["b.test"] = [A]
        await site.tick()
        site.feed = site.dns["a.test"] = site.dns["b.test"] = [C]
        site.now_s, site.on_step = site.now_s + 600, kill
        with pytest.raises(KilledError):
            await site.nodes["gw2"].refresher.refresh_if_due("x")
        for name in site.order:
            site.start(name)
        await site.exchange_lists()
        assert site.entries() in ([A, SIX], [C])
        await site.tick()
        assert (site.entries(), await site.tick(5)) == ([C], [])

    asyncio.run(run())


# ---- host names ---------------------------------------------------------------------------------


@scenario
async def test_an_old_address_stays_for_a_while_also_on_the_other_gateway(site):
    site.use(NAMES)
    assert (await site.tick(), site.entries()) == (["gw1"], [A, B, SIX])
    site.dns["a.test"] = [C]
    assert (await site.tick(60), site.entries()) == (["gw1"], [A, B, C, SIX])
    del site.nodes["gw1"]
    site.start("gw2")
    assert (await site.tick(240), site.entries()) == (["gw2"], [A, B, C, SIX])
    assert (await site.tick(60), site.entries()) == (["gw2"], [B, C])


@scenario
async def test_a_name_that_fails_keeps_its_answer_and_holds_no_other_back(site):
    site.use(NAMES)
    await site.tick()
    site.dns = {"b.test": [C]}
    await site.tick(60)
    assert [task.source.hosts for _, task in site.fetches] == [NAMES.hosts, ("a.test",)]
    assert site.codes() == ["list_refresh_failed"]
    await site.tick(9000)
    assert (site.entries(), site.codes()) == ([A, C, SIX], ["list_stale"])
    site.dns["a.test"] = [B]
    await site.tick(60)
    assert (site.entries(), site.codes()) == ([A, B, C, SIX], [])


@scenario
async def test_a_removed_name_loses_its_addresses_even_without_dns(site):
    site.use(NAMES)
    await site.tick()
    site.online = set()
    site.use(ListSource(60, hosts=("b.test",)))
    await site.tick(60)
    assert site.entries() == [B]


async def move_first_name(site, source=NAMES):
    """Let a.test move from A and SIX to C, until its old addresses have aged out."""
    site.use(source)
    await site.tick()
    site.dns["a.test"] = [C]
    await site.tick(60)
    await site.tick(300)
    assert (site.entries(), site.unlisted(FORMER)) == ([B, C], [A, SIX])


@scenario
async def test_an_address_stays_former_when_another_gateway_refreshes(site):
    await move_first_name(site)
    site.order.reverse()
    site.start("gw2")
    site.dns["b.test"] = [B, SIX]
    assert await site.tick(60) == ["gw2"]
    assert (site.entries(), site.unlisted(FORMER)) == ([B, C, SIX], [A])


@scenario
async def test_a_removed_name_revokes_its_former_addresses(site):
    await move_first_name(site)
    before = site.nodes["gw1"].live.spans
    site.use(ListSource(60, hosts=("b.test",)))
    await site.tick(60)
    assert (site.unlisted(FORMER), site.unlisted(REVOKED)) == ([], [A, SIX])
    now = int(site.now_s * 1000)
    changed = changed_spans(before, now, site.nodes["gw1"].live.spans, now)
    starts = {str(ip_address(start)) for spans in changed.values() for start, _ in spans}
    assert starts == {A, C, SIX}


@scenario
async def test_a_name_that_no_longer_exists_loses_everything_after_keep_s(site):
    await move_first_name(site)
    site.dns = {"a.test": None, "b.test": None}
    await site.tick(60)
    await site.tick(240)
    assert (site.entries(), site.unlisted(FORMER)) == ([B, C], [A, SIX])
    await site.tick(60)
    assert (site.entries(), site.unlisted(FORMER)) == ([], [])
    assert site.codes() == ["list_stale"]


@scenario
async def test_a_list_that_only_refuses_keeps_a_name_that_no_longer_exists(site):
    await move_first_name(site, msgspec.structs.replace(NAMES, only_refuses=True))
    site.dns["a.test"] = None
    for _ in range(3):
        await site.tick(300)
    assert site.entries() == [B, C]


@scenario
async def test_a_damaged_record_and_no_dns_do_not_empty_the_list(site):
    site.use(NAMES)
    await site.tick()
    site.online = set()
    for name in site.order:
        site.nodes[name].store.path(SOURCES).write_bytes(b"damaged")
        site.start(name)
    assert (await site.tick(), site.entries()) == (["gw1", "gw2"], [A, B, SIX])


def test_a_family_that_fails_does_not_age_and_a_name_has_a_limit():
    a, b, six = (ip_address(one).packed for one in (A, B, SIX))
    new = refreshes.updated_host(HostRecord(1, ((six, 0), (a, 0))), answer(B, failed=(6,)), 0, 99)
    assert new == HostRecord(1, ((six, 0), (b, 0)), former=(a,))
    full = tuple((n.to_bytes(4), n) for n in range(1, refreshes.HOST_ADDRESSES_MAX + 1))
    new = refreshes.updated_host(HostRecord(1, full), answer(A), 99, 999)
    assert {*full} ^ {*new.addresses} == {full[0], (a, 0)}


@scenario
async def test_a_new_segment_leaves_the_list_even_while_the_download_fails(site):
    site.feed = [A, B, SIX]
    await site.tick()
    site.online = set()
    site.use(msgspec.structs.replace(FEED, local=("198.18.0.0/31", "2001:db8::/64")))
    assert (await site.nodes["gw1"].refresher.refresh_now("x", dry_run=True))["error"]
    assert site.entries() == [A, B, SIX]
    assert await site.tick(1) == ["gw1", "gw2"]
    assert site.entries() == [B]
    site.batches.clear()
    assert await site.tick(600) == ["gw1", "gw2"]
    assert site.batches == []
    site.online = {"gw1"}
    site.use(FEED)
    await site.tick(1)
    assert site.entries() == [A, B, SIX]

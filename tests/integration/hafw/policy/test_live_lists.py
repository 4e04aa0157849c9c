"""Test random changes of a live list in a real kernel against a table of every address."""

import asyncio
import json
import os
import random
import subprocess
from contextlib import nullcontext
from functools import reduce
from ipaddress import ip_address, ip_network
from types import SimpleNamespace

import msgspec
import pytest

from hafw.base.paths import NodePaths
from hafw.features.lists import live_lists
from hafw.features.operations.lists import sets_of_list
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel.clock import system_ms
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.tables import ruleset_generation
from hafw.ledger.files import LISTS, PolicyStore, encode_with_checksum
from hafw.lists.spans import (
    DELETED,
    FOREVER,
    active_spans,
    merged,
    range_of,
    remembered,
    spans_of,
    stamped_update,
    whole_content,
)
from hafw.policy.sets import kernel_sets
from hafw.policy.sets.list_names import sets_by_list

pytestmark = pytest.mark.integration
NOW, HOUR, SIZE = 1_800_000_000_000, 3_600_000, 40


def nft(*words):
    return subprocess.run(["nft", *words], capture_output=True, check=True).stdout


def in_kernel(name, table="hafw_policy"):
    """Return the expiry of each address in the kernel's set."""
    found = {}
    listing = json.loads(nft("-j", f"list set inet {table} {name}"))
    for element in listing["nftables"][1]["set"].get("elem", []):
        until = FOREVER
        if "elem" in element:
            until, element = NOW + 1000 * element["elem"]["timeout"], element["elem"]["val"]
        if "prefix" in element:
            ends = ip_network("{addr}/{len}".format(**element["prefix"]))
        else:
            ends = [*map(ip_address, [element] if isinstance(element, str) else element["range"])]
        found |= dict.fromkeys(range(int(ends[0]), int(ends[-1]) + 1), until)
    return found


@pytest.mark.parametrize(
    ("family", "low"), [(4, 0), (4, 2**32 - SIZE), (6, 0), (6, 2**128 - SIZE)]
)
def test_overlaps_timeouts_and_holes(family, low, monkeypatch):
    monkeypatch.setattr(kernel_sets, "STEP_SPANS", 2)
    monkeypatch.setattr(kernel_sets, "LATE_MS_MAX", HOUR // 2)
    rng, name = random.Random(low + family), f"live_x_{family}"
    spans, table, changes = [], {}, []
    with empty_namespace() as space, entered(space):
        flags = f"type ipv{family}_addr; flags interval, timeout;"
        nft(f"add table inet hafw_policy; add set inet hafw_policy {name} {{ {flags} }}")
        assert kernel_sets.live_sets() == [name]
        for turn in range(60):
            first = low + max(0, rng.randrange(-3, SIZE))
            last = min(first + rng.choice((0, 1, 5, 20)), low + SIZE - 1)
            until = rng.choice((DELETED, DELETED, NOW + HOUR, NOW + 2 * HOUR, FOREVER))
            clock = NOW + rng.randint(-50, 50)  # The gateways' clocks differ.
            changes.append(
                stamped_update(spans, spans_of([(first, last)], family, (clock, until)))
            )
            old, spans = active_spans(spans, NOW), merged(spans, changes[-1])
            former = dict(table)
            for address in range(first, last + 1):
                table[address] = until and max(until, table.get(address, 0))
            new = active_spans(spans, NOW)
            batches = kernel_sets.transactions(name, old, new, NOW)
            for batch in batches if turn % 9 else [kernel_sets.refill(name, new, NOW)]:
                send_batch(batch)
                there = in_kernel(name)
                assert all(there.get(a, 0) in (former.get(a, 0), table[a]) for a in table)
            assert kernel_sets.read_set(name, new, NOW) == new
            assert in_kernel(name) == {address: until for address, until in table.items() if until}
    rng.shuffle(changes)
    assert reduce(lambda have, more: merged(have, more), changes * 2, []) == spans
    later = remembered(spans, NOW + 3 * HOUR)
    assert [*map(range_of, later)] == [range_of(span) for span in spans if span[2][1] == FOREVER]


def test_a_long_list_changes_in_short_transactions_and_a_restart_writes_what_differs(
    tmp_path, monkeypatch
):
    """A long transaction would hold a CPU for longer than any lease."""
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    sizes, name, hosts = [], "live_x_4", [(n, n) for n in range(3, 18_000, 3)]
    monkeypatch.setattr(live_lists, "send_batch", lambda b: (sizes.append(len(b)), send_batch(b)))
    policy = SimpleNamespace(
        in_force=True, loading=False, loads=0, own_change=lambda **_: nullcontext()
    )

    def started():
        return live_lists.LiveLists(None, PolicyStore(NodePaths("gw1")), policy)

    async def run():
        lists = started()
        for ranges, until in ((hosts, FOREVER), ([(0, 18_000)], FOREVER), (hosts, DELETED)):
            wanted = {name: spans_of(ranges, 4, (system_ms(), until))}
            await lists.merge(await lists.stamped(wanted))
        assert max(sizes) < 50_000 < sum(sizes) / 10
        sizes.clear()
        nft(f"add element inet hafw_policy {name} {{ 192.0.2.7 }}")
        await started().refresh()
        assert 0 < sum(sizes) < 200

    with empty_namespace() as space, entered(space):
        flags = "type ipv4_addr; flags interval, timeout;"
        nft(f"add table inet hafw_policy; add set inet hafw_policy {name} {{ {flags} }}")
        asyncio.run(run())
        assert in_kernel(name).keys() == {*range(18_001)} - {n for n, _ in hosts}


def test_a_refresh_replaces_both_families_in_one_transaction(tmp_path, monkeypatch):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    policy = SimpleNamespace(
        in_force=True, loading=False, loads=0, own_change=lambda **_: nullcontext()
    )
    rng, now = random.Random(1), system_ms()
    pools = {4: [*range(12), 2**32 - 2, 2**32 - 1], 6: [*range(12), 2**128 - 2, 2**128 - 1]}

    async def run():
        lists = live_lists.LiveLists(None, PolicyStore(NodePaths("gw1")), policy)
        for turn in range(40):
            wanted = {f: sorted(rng.sample(pool, rng.randrange(14))) for f, pool in pools.items()}
            content = {
                f"live_x_{f}": whole_content([(n, n) for n in numbers], f, now + turn)
                for f, numbers in wanted.items()
            }
            before = ruleset_generation()
            await lists.merge(msgspec.msgpack.encode(content))
            assert ruleset_generation() <= before + 1
            assert {f: sorted(in_kernel(f"live_x_{f}")) for f in pools} == wanted

    with empty_namespace() as space, entered(space):
        for family in pools:
            flags = f"type ipv{family}_addr; flags interval, timeout;"
            nft(
                "add table inet hafw_policy;",
                f"add set inet hafw_policy live_x_{family} {{ {flags} }}",
            )
        asyncio.run(run())


def test_a_declared_list_named_blocked_joins_the_built_in_one(tmp_path, monkeypatch):
    """Address 1 was added to the declared list by an earlier build, where it blocked nothing."""
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    policy = SimpleNamespace(
        in_force=True, loading=False, loads=0, own_change=lambda **_: nullcontext()
    )
    sets = {"live_blocked4": "hafw_state", "live_blocked_4": "hafw_policy"}
    store = PolicyStore(NodePaths("gw1"))
    earlier = {"live_blocked_4": spans_of([(1, 1)], 4, (system_ms(), FOREVER))}
    store.write(LISTS, encode_with_checksum(kernel_sets.StoredLists(earlier)))

    async def run():
        lists = live_lists.LiveLists(SimpleNamespace(nodes={}), store, policy)
        target = sets_of_list("blocked", sets_by_list(kernel_sets.live_sets()))[4]
        for address, until, listed in ((5, FOREVER, {1, 5}), (1, DELETED, {5})):
            change = spans_of([(address, address)], 4, (system_ms(), until))
            await lists.merge(await lists.stamped({target: change}))
            await lists.merge(msgspec.msgpack.encode(earlier))
            for name, table in sets.items():
                assert in_kernel(name, table).keys() == listed
            assert lists.entries == len(listed)

    with empty_namespace() as space, entered(space):
        flags = "type ipv4_addr; flags interval, timeout;"
        for name, table in sets.items():
            nft(f"add table inet {table}; add set inet {table} {name} {{ {flags} }}")
        asyncio.run(run())


def test_nothing_is_compared_until_a_transaction_has_come(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    runs = tmp_path / "runs"
    manager = PolicyManager(
        NodePaths("gw1"), configured=runs, config_file=runs, in_kernel=lambda: True,
        command=["sh", "-c", f"""echo '{{"ok": true}}' | tee -a {runs}"""],
        cpus=frozenset(os.sched_getaffinity(0)),
    )  # fmt: skip
    with empty_namespace() as space, entered(space):
        for words, wanted in (("list tables", 1), ("list tables", 1), ("add table t", 2)):
            nft(words)
            asyncio.run(manager.verify(if_changed=True))
            assert len(runs.read_text().splitlines()) == wanted

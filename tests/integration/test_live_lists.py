"""Drawn changes of a live list, beside a table of every address and in a real kernel."""

import json
import random
import subprocess
from functools import reduce
from ipaddress import ip_address, ip_network

import pytest

from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft_batch import send_batch
from hafw.policy.stored import elements
from hafw.policy.stored.spans import (
    DELETED,
    FOREVER,
    REMEMBER_S,
    listed,
    merged,
    range_of,
    said,
    spans_of,
)

pytestmark = pytest.mark.integration
NOW, HOUR, SIZE = 1_800_000_000_000, 3_600_000, 40


def nft(*words):
    return subprocess.run(["nft", *words], capture_output=True, check=True).stdout


def in_kernel(name):
    """Until when, by address."""
    found = {}
    listing = json.loads(nft("-j", f"list set inet hafw_policy {name}"))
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
def test_overlaps_timeouts_and_holes(family, low):
    rng, name = random.Random(low + family), f"live_x_{family}"
    spans, table, changes = [], {}, []
    with empty_namespace() as space, entered(space):
        flags = f"type ipv{family}_addr; flags interval, timeout;"
        nft(f"add table inet hafw_policy; add set inet hafw_policy {name} {{ {flags} }}")
        assert elements.live_sets() == [name]
        for turn in range(60):
            first = low + max(0, rng.randrange(-3, SIZE))
            last = min(first + rng.choice((0, 1, 5, 20)), low + SIZE - 1)
            until = rng.choice((DELETED, DELETED, NOW + HOUR, NOW + 2 * HOUR, FOREVER))
            clock = NOW + rng.randint(-50, 50)  # Of any gateway.
            changes.append(said(spans, spans_of([(first, last)], family, (clock, until))))
            old, spans = listed(spans, NOW), merged(spans, changes[-1], NOW)
            for address in range(first, last + 1):
                table[address] = until and max(until, table.get(address, 0))
            new = listed(spans, NOW)
            whole = elements.refill(name, new, NOW)
            send_batch(elements.difference(name, old, new, NOW) if turn % 9 else whole)
            assert in_kernel(name) == {address: until for address, until in table.items() if until}
    rng.shuffle(changes)
    assert reduce(lambda have, more: merged(have, more, NOW), changes * 2, []) == spans
    later = merged(spans, [], NOW + 3 * HOUR + 1000 * REMEMBER_S)
    assert [*map(range_of, later)] == [range_of(span) for span in spans if span[2][1] == FOREVER]

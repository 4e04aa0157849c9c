"""Test that a load keeps the state of unchanged limits and counters, and nothing else."""

import asyncio
import errno
import os
import re
import time
from ipaddress import ip_address

import pytest

from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.tables import ruleset_generation
from hafw.ledger.files import LISTS, PolicyStore, encode_with_checksum
from hafw.lists.spans import FOREVER, spans_of
from hafw.policy.loader import install, prepared, worker
from hafw.policy.loader.client import parse_result, read_batch
from hafw.policy.sets import kernel_sets
from hafw.runtime.worker import run_worker
from tests.support.policy_packets import ZONES, arrived, passing, udp
from tests.support.policy_worker import worker_command

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy")]
PATHS = NodePaths("gw1")
OTHER = "- {udp: [98, 99], action: drop}\n"
HOSTS = "".join(f"- {{source: 192.0.2.{n}, udp: 7, action: accept}}\n" for n in range(100, 130))


@pytest.fixture(autouse=True)
def _empty(site, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    site.nft("flush ruleset")


def apply(site, rules, more=""):
    """Load these rules as the worker does, and require that nothing counts as drift."""
    (file := site.run_root / "policy.yaml").write_text(f"{ZONES}{more}\nrules:\n{rules}")
    with entered(site.gateway):
        before = ruleset_generation()
        result = install.load_staged(load_cluster(site.cluster), PATHS, file, None, lambda: True)
        assert ruleset_generation() == before + 1
        worker._verify(PATHS, time.monotonic())
    return result


def counted(site, path):
    """Return the packets of each counter of an entry that has counted some."""
    lines = re.split(r"[\n,]", site.nft("list table inet hafw_policy"))
    found = (re.search(r"counter packets (\d+)", s) for s in lines if f'comment "{path}"' in s)
    return sorted(int(one[1]) for one in found if one and one[1] != "0")


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    "limit", ["limit: 2/day", "limit_per_source: 2/day", "connections_per_source: 2"]
)
def test_a_limit_goes_on_until_its_rule_changes(site, family, limit):
    def passed(count):
        return len(passing(site, [udp(family, 1) for _ in range(count)]))

    rule = f"- {{udp: 1, except_source: feed, {limit}, action: accept}}\n"
    apply(site, rule, "addresses: {feed: [198.18.0.1]}")
    assert passed(1) == 1
    feed = "addresses: {feed: [198.18.0.1, 198.18.0.7]}"
    assert apply(site, OTHER + rule, feed).warnings == ()
    assert passed(3) == 1
    apply(site, HOSTS + rule.replace("}", ", comment: renamed}"), feed)
    assert passed(3) == 0
    apply(site, rule.replace(": 2", ": 3"), feed)
    assert passed(4) == 3
    apply(site, OTHER)
    assert "limit_" not in site.nft("list table inet hafw_policy")


def test_identical_rules_have_a_limit_each(site):
    rules = "- {limit: 1/day, action: accept}\n" * 2
    apply(site, rules)
    assert passing(site, [udp(4, 1)]) == [0]
    apply(site, OTHER + rules)
    assert passing(site, [udp(4, 1), udp(4, 1)]) == [0]


def test_counters_follow_their_rules_into_maps_and_out_again(site):
    rule = "- {source: [192.0.2.10, '2001:db8:1::10'], udp: 7, action: accept}\n"
    nat = "nat: {masquerade: [{from: lan, to: wan}]}"
    apply(site, rule, nat)
    assert passing(site, [udp(4, 7), udp(4, 7), udp(6, 7), udp(4, 8)]) == [0, 1, 2]
    translated = counted(site, "nat.masquerade.0")
    apply(site, OTHER + rule, nat)
    assert (counted(site, "rules.0"), counted(site, "rules.1")) == ([], [1, 2])
    assert counted(site, "nat.masquerade.0") == translated != []

    apply(site, HOSTS + rule)
    assert "rules_map_0" in site.nft("list table inet hafw_policy")
    assert passing(site, [udp(4, 7), udp(4, 7, 105)]) == [0, 1]
    apply(site, OTHER + HOSTS + rule)
    assert (counted(site, "rules.6"), sum(counted(site, "rules.31"))) == ([1], 4)
    apply(site, rule)
    assert sum(counted(site, "rules.0")) == 4
    assert site.counter("forward_refused") == 1
    apply(site, rule.replace("udp: 7", "udp: [7, 8]"))
    assert counted(site, "rules.0") == []


def test_the_saved_transaction_restores_the_same_ruleset(site):
    rule = "- {udp: 1, limit: 2/day, limit_per_source: 2/day, action: accept}\n"
    apply(site, rule)
    apply(site, HOSTS + rule, "addresses: {some: [198.18.0.1]}\nhelpers: {ftp: 21}")
    site.nft("flush ruleset")
    with entered(site.gateway):
        send_batch(read_batch(PATHS))
        worker._verify(PATHS, time.monotonic())
    assert arrived(site, [1, 2]) == [1]


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        ("add rule inet hafw_policy forward udp dport { 4, 5 } accept comment alien", True),
        (
            "add chain inet hafw_policy alien { type filter hook forward priority 5; };"
            "add counter inet hafw_policy alien;"
            "add map inet hafw_policy alien { type mark : verdict; };"
            "add element inet hafw_policy alien { 1 : jump rules_0 }",
            True,
        ),
        ("add table inet hafw_policy { flags dormant; }", False),
    ],
)
def test_a_load_removes_what_another_program_has_added(site, change, is_kept):
    rule = "- {udp: 1, limit: 1/day, action: accept}\n"
    apply(site, rule)
    assert passing(site, [udp(4, 1)]) == [0]
    site.nft(change)
    assert apply(site, rule).warnings == ()
    assert not re.search("alien|dormant", site.nft("list ruleset"))
    assert passing(site, [udp(4, 1), udp(4, 4)]) == ([] if is_kept else [0])


def test_the_state_of_nft_files_starts_again(site):
    (site.run_root / "own.nft").write_text(
        "table inet hafw_policy {\n limit own { rate 1/day burst 1 packets; }\n"
        " chain own { limit name own accept; }\n}\n"
    )
    for _ in range(2):
        assert apply(site, "- {jump: own, action: drop}\n", "nft: own.nft").warnings == ()
        assert passing(site, [udp(4, 1), udp(4, 1)]) == [0]


def test_a_kernel_that_refuses_the_update_gets_the_whole_table(site, monkeypatch):
    def refuse_once(_batch):
        monkeypatch.setattr(prepared, "send_ruleset", send)
        raise KernelError(errno.EBUSY, "an nft transaction", "a test")

    apply(site, OTHER)
    send = prepared.send_ruleset
    monkeypatch.setattr(prepared, "send_ruleset", refuse_once)
    assert len(apply(site, "- {udp: 1, action: accept}\n").warnings) == 1
    assert arrived(site, [1, 2]) == [1]


def store_lists(count):
    """Store live lists with `count` entries each, and the LAN's hosts 11 and 12."""
    lists = {}
    for family, net in ((4, "192.0.2."), (6, "2001:db8:1::")):
        for name, host in (("live_feed_", 11), ("live_blocked", 12)):
            numbers = [*range(1 << 24, (1 << 24) + 2 * count, 2), int(ip_address(f"{net}{host}"))]
            lists[f"{name}{family}"] = spans_of([(n, n) for n in numbers], family, (1, FOREVER))
    PolicyStore(PATHS).write(LISTS, encode_with_checksum(kernel_sets.StoredLists(lists)))


FEED = "- {source: feed, action: drop}\n- {action: accept}\n", "addresses: {feed: {live: true}}"
SOURCES = [(1, 10), (1, 11), (1, 12)]


def test_long_live_lists_are_neither_read_nor_written(site, monkeypatch):
    store_lists(1000)
    apply(site, *FEED)
    with monkeypatch.context() as patch:
        patch.delattr(kernel_sets, "read_lists")
        apply(site, OTHER + FEED[0], FEED[1])
        assert arrived(site, SOURCES) == [(1, 10)]
        apply(site, "- {action: accept}\n")
        assert arrived(site, SOURCES) == [(1, 10), (1, 11)]
    apply(site, *FEED)
    assert arrived(site, SOURCES) == [(1, 10)]


def test_what_an_nft_file_adds_to_a_live_list_goes_with_the_file(site):
    def is_listed():
        return "192.0.2.77" in site.nft("list set inet hafw_policy live_admins_4")

    store_lists(1000)
    rules, lists = "- {source: admins, action: accept}\n", "addresses: {admins: {live: true}}"
    (site.run_root / "own.nft").write_text(
        "add element inet hafw_policy live_admins_4 { 192.0.2.77 }\n"
    )
    apply(site, rules, lists)
    assert apply(site, rules, f"{lists}\nnft: own.nft").warnings == ()
    assert is_listed()
    apply(site, rules, lists)
    assert not is_listed()


def test_short_live_lists_are_written_again(site):
    store_lists(3)
    apply(site, *FEED)
    site.nft("flush set inet hafw_state live_blocked6")
    site.nft("add element inet hafw_policy live_feed_4 { 192.0.2.10 }")
    apply(site, *FEED)
    assert arrived(site, SOURCES) == [(1, 10)]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_load_takes_the_staged_work_or_compiles_again(site, tmp_path, is_damaged):
    file = tmp_path / "policy.yaml"
    file.write_text(f"{ZONES}\nrules:\n{OTHER}")
    staged = tmp_path / "staged"
    cluster = load_cluster(site.cluster)
    command = [*worker_command(site.cluster, "gw1", file), f"--staged={staged}"]
    cpus = frozenset(os.sched_getaffinity(0))
    with entered(site.gateway):
        checked = install.check_policy(cluster, PATHS, file, staged)
        (staged if is_damaged else file).write_text("[")
        done = asyncio.run(run_worker(command, timeout_s=60, cpus=cpus, cluster=cluster))
        assert (done.error, parse_result(done.stdout).ruleset) == ("", checked.ruleset)
        worker._verify(PATHS, time.monotonic())

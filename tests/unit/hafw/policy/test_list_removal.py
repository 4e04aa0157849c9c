"""Test what `hafwctl set del` removes, with the real planning and a list in memory."""

from itertools import permutations
from types import SimpleNamespace

import pytest

from hafw.base.errors import RefusedError
from hafw.config.load import load_cluster
from hafw.features.operations import lists
from hafw.lists.spans import DELETED, FOREVER, active_spans, merged, stamped_update
from hafw.policy.loader import admission
from hafw.policy.reader import load_policy
from hafw.policy.schema.list_files import read_entries
from hafw.policy.sets.list_names import span_texts
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
HOUR_MS = 3_600_000
POLICY = """\
zones: {lan: [lan], wan: [wan]}
addresses:
  staff: {live: true, file: staff}
  blocked: [198.18.9.9, 192.0.0.0/16]
rules: [{from: lan, source: staff, action: accept}]
"""


class Gateway:
    def __init__(self):
        self.now_ms = 1_000_000
        self.lists = {}
        self.warnings = []

    def change(self, entries, lifetime, name="staff"):
        self.now_ms += 1000
        read = read_entries(entries.split())
        plan = lists.plan_list_change(
            SimpleNamespace(config=lambda: LAB), name, read.addresses, lifetime, replaces=False,
            except_local=False, force=True, warn=self.warnings.append, entries=read.entries,
        )  # fmt: skip
        for set_name, spans in plan.changes.items():
            stored = self.lists.get(set_name, [])
            self.lists[set_name] = merged(stored, stamped_update(stored, spans))

    def left_after(self, entries, name="staff"):
        self.change(entries, DELETED, name)
        listed = {f: self.lists.get(f"live_staff_{f}", []) for f in (4, 6)}
        return [t for f in listed for t in span_texts(active_spans(listed[f], self.now_ms), f)]


@pytest.fixture
def gateway(monkeypatch, tmp_path):
    (tmp_path / "staff").write_text("198.18.7.7\n2001:db8:7::/64\n")
    (tmp_path / "policy.yaml").write_text(POLICY)
    policy = load_policy(tmp_path / "policy.yaml", LAB)
    made = Gateway()
    clock = SimpleNamespace(now_ms=lambda: made.now_ms)
    monkeypatch.setattr(admission, "policy_in_force", lambda *_: (policy, LAB))
    monkeypatch.setattr(lists, "local_gateway", lambda _: None)
    monkeypatch.setattr(lists, "PolicyStore", lambda _: None)
    monkeypatch.setattr(lists, "ClusterClock", lambda _: clock)
    monkeypatch.setattr(lists, "read_lists", lambda _: made.lists)
    monkeypatch.setattr(lists, "ask_live_sets", lambda _: (["live_staff_4", "live_staff_6"], {}))
    return made


@pytest.mark.parametrize("lifetime", [HOUR_MS, FOREVER])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("host", "network"),
    [
        ("198.18.0.3", "198.18.0.0/29"),
        ("198.18.0.0", "198.18.0.0/29"),
        ("198.18.0.7", "198.18.0.0/29"),
        ("198.18.0.0/25", "198.18.0.0/24"),
        ("198.18.0.12", "198.18.0.10-198.18.0.19"),
        ("2001:db8::5", "2001:db8::/64"),
    ],
)
def test_an_entry_outlasts_the_network_around_it(gateway, host, network, order, lifetime):
    for entry, its_lifetime in [(host, FOREVER), (network, lifetime)][::order]:
        gateway.change(entry, its_lifetime)
    gateway.change(network, lifetime)
    assert gateway.left_after(network) == [host]
    assert host in gateway.warnings[-1]
    assert gateway.left_after(network) == [host]
    assert gateway.left_after(host) == []


def test_an_entry_outlasts_the_removal_of_an_expired_network(gateway):
    gateway.change("198.18.0.3", FOREVER)
    gateway.change("198.18.0.0/29", HOUR_MS)
    gateway.now_ms += 2 * HOUR_MS
    assert gateway.left_after("198.18.0.0/29") == ["198.18.0.3"]


@pytest.mark.parametrize(
    "entries", [*permutations(["198.18.0.3", "198.18.0.0/28", "198.18.0.0/24"])]
)
def test_nested_entries_are_removed_one_by_one(gateway, entries):
    for entry in entries:
        gateway.change(entry, FOREVER)
    assert "198.18.0.4-198.18.0.15" in gateway.left_after("198.18.0.0/24")
    assert gateway.left_after("198.18.0.0/28") == ["198.18.0.3"]


@pytest.mark.parametrize("named", ["198.18.0.0/29 198.18.0.3", "198.18.0.0/16", "0.0.0.0/0"])
def test_all_that_is_named_is_removed(gateway, named):
    gateway.change("198.18.0.3", FOREVER)
    gateway.change("198.18.0.0/29", HOUR_MS)
    assert gateway.left_after(named) == []


def test_a_part_of_a_network_is_removed(gateway):
    gateway.change("198.18.0.0/24", FOREVER)
    assert gateway.left_after("198.18.0.128/25") == ["198.18.0.0/25"]


@pytest.mark.parametrize(
    ("name", "entry"),
    [
        ("staff", "198.18.7.7"),
        ("staff", "198.18.7.0/24"),
        ("staff", "2001:db8:7::9"),
        ("blocked", "198.18.9.9"),
        ("blocked4", "198.18.9.9"),
    ],
)
def test_an_entry_of_the_policy_is_refused(gateway, name, entry):
    with pytest.raises(RefusedError, match=r"policy\.yaml lists"):
        gateway.left_after(entry, name)


def test_entries_of_the_policy_do_not_hinder_other_removals(gateway):
    gateway.change("198.18.7.0/24 198.18.8.8", FOREVER)
    assert gateway.left_after("198.18.7.0/24") == ["198.18.8.8"]
    assert "198.18.7.7" in gateway.warnings[-1]
    assert gateway.left_after("0.0.0.0/0 ::/0") == []
    gateway.left_after("192.0.2.10", "blocked")  # The policy's entry over the LAN has no effect.

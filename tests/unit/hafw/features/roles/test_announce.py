"""Test the metrics of announced prefixes, their keys, and the manual's configurations."""

import math
import re
from pathlib import Path
from textwrap import dedent

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from hafw.base.human import make_epoch
from hafw.config.changes import Effect, compare_configs
from hafw.features.roles.announce import (
    COUNTERS,
    ERAS,
    LINGER_S,
    STANDBY_METRIC,
    AnnouncementPlanner,
    metric_of,
)
from hafw.lab import bgp
from tests.support.announcing import announcing_config, changed

PAGE = Path(__file__).parents[5] / "docs/operating/bgp.md"
VIP, DEFAULT = "203.0.113.1/32", "::/0"
FIRST, SECOND = make_epoch(3, 7, 1), make_epoch(4, 1, 2)
UNWRAPPED = st.tuples(st.integers(1, ERAS - 1), st.integers(1, COUNTERS - 1))


@given(UNWRAPPED, UNWRAPPED, st.integers(1, 255))
def test_a_later_epoch_has_a_better_metric(one, other, node):
    epochs = make_epoch(one[0], one[1], node), make_epoch(other[0], other[1], 9)
    assert (metric_of(epochs[0]) < metric_of(epochs[1])) == (one > other)


@given(st.lists(st.integers(0, 2**64 - 1), min_size=1, max_size=15))
def test_every_holder_beats_a_backup_within_31_bits(epochs):
    assert 0 < metric_of(*epochs) < STANDBY_METRIC < 2**31


def test_a_wrap_spoils_only_one_takeover():
    by_counter = [make_epoch(5, COUNTERS + n, 1) for n in (-1, 0, 1)]
    by_era = [make_epoch(ERAS + n, 1, 1) for n in (-1, 0, 1)]
    for epochs in (by_counter, by_era):
        before, wrapped, after = map(metric_of, epochs)
        assert before < after < wrapped


@pytest.mark.parametrize(("may_relay", "as_backup"), [(True, STANDBY_METRIC), (False, None)])
def test_a_former_holder_lingers_and_a_failback_gets_a_new_metric(may_relay, as_backup):
    planner = AnnouncementPlanner(announcing_config(), "gw1")

    def metric(term, now):
        return planner.metrics({1: term}, {1: SECOND}, may_relay=may_relay, now=now).get(VIP)

    assert metric(0, 0) == as_backup
    assert metric(FIRST, 1) == metric(0, 50) == metric(0, 51) == 1_999_969_993
    assert planner.deadline() == 50 + LINGER_S
    assert metric(0, 50 + LINGER_S) == as_backup
    assert planner.deadline() == math.inf
    assert metric(make_epoch(4, 2, 1), 60) < metric_of(SECOND)


def test_shards_share_a_metric_that_any_takeover_improves():
    config = announcing_config(gateways=4, shards=True)

    def metrics(node, epochs, terms=(), may_relay=True):
        planner = AnnouncementPlanner(config, node)
        return planner.metrics(dict(terms), epochs, may_relay=may_relay, now=0)

    epochs = {1: SECOND, 2: FIRST, 3: FIRST, 4: FIRST}
    (shared,) = {metrics(f"gw{n}", epochs, {n: epochs[n]})[DEFAULT] for n in epochs}
    assert metrics("gw1", epochs | {3: make_epoch(3, 8, 4)})[DEFAULT] < shared
    assert metrics("gw1", epochs, {1: SECOND}, may_relay=False)[DEFAULT] == STANDBY_METRIC
    assert metrics("gw1", epochs, may_relay=False) == metrics("wit", epochs) == {}
    assert {at for at in config.nodes if VIP in metrics(at, epochs)} == {
        *config.groups["main"].order
    }


@pytest.mark.parametrize(
    ("edit", "place"),
    [
        ({"routed.daemon": None}, "groups.main.announce"),
        ({"routed.daemon": "quagga"}, "routed.daemon"),
        ({"routed.daemon_socket": "bird.ctl"}, "routed.daemon_socket"),
        ({"groups.main.announce.dmz": ["10.5.0.0/16"]}, "groups.main.announce.dmz"),
        ({"groups.main.announce.wan": ["10.5.0.1/16"]}, "groups.main.announce.wan.0"),
        ({"groups.main.announce.wan": []}, "groups.main.announce.wan"),
        ({"groups.group2.announce.wan": [VIP]}, "groups.group2.announce.wan.0"),
        ({"shards.announce.lan": [VIP]}, "shards.announce.lan.0"),
        ({"groups.main.routes": [{"to": VIP, "table": 7417}]}, "groups.main.routes.0.table"),
    ],
)
def test_a_wrong_key_is_refused_at_its_place(edit, place):
    with pytest.raises(ValueError, match=re.escape(place)):
        changed(announcing_config(shards=True), edit)


def test_the_keys_change_live():
    new = changed(announcing_config("frr"), {"groups.main.announce.wan": ["10.5.0.0/16"]})
    assert {at.effect for at in compare_configs(announcing_config(), new)} == {Effect.LIVE}


@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_the_manual_shows_what_the_lab_runs(kind):
    config, page = announcing_config(kind), PAGE.read_text()
    assert f"/{kind}.conf\n{bgp.configuration(kind, config, 'gw1')}```" in page
    shown = YAML(typ="safe").load(dedent(page.split("```yaml")[1].partition("```")[0]))
    assert changed(config, {"groups.main.announce": shown["groups"]["main"]["announce"]}) == config

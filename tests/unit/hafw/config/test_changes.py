"""Test how the differences between two versions of cluster.yaml are found and classified."""

import typing
from fnmatch import fnmatch
from itertools import pairwise

import pytest

from hafw.config.changes import RULES, Effect, compare_configs, overall_effect, rule_of
from hafw.config.fields import Model
from hafw.config.model import ClusterConfig
from tests.support.config_edits import BASE, DMZ, SECOND, edited
from tests.support.config_series import LIVE_SERIES, REFUSED_EDITS, RESTART_SERIES, configs_of
from tests.support.provider_series import LIVE_PROVIDERS
from tests.support.routed_series import LIVE_ROUTED, RESTART_ROUTED

LIVE, RESTART, REFUSED = Effect
BALANCED = {"groups.main.balance": "syn-owner"}
UNREPLICATED = {"sync.enabled": False}
SLOWER = {"lease.lease_ms": 200}


def keys_of(annotation, path=()):
    """Yield the path of every value in the schema, with * for a name."""
    arguments = typing.get_args(annotation)
    if isinstance(annotation, type) and issubclass(annotation, Model):
        for name, field in annotation.model_fields.items():
            yield from keys_of(field.annotation, (*path, name))
    elif typing.get_origin(annotation) is dict:
        yield (*path, "*")
        yield from keys_of(arguments[1], (*path, "*"))
    else:
        yield path


def test_every_key_has_a_rule_and_every_rule_a_key():
    keys = set(keys_of(ClusterConfig))
    assert [key for key in keys if rule_of(key) is None] == []
    prefixes = {".".join(key[:length]) for key in keys for length in range(len(key) + 1)}
    assert set(RULES) <= prefixes
    assert rule_of(("groups", "main", "unknown")) is rule_of(("lease", "unknown")) is None
    assert all(bool(rule.reason) is (rule.effect is not LIVE) for rule in RULES.values())


def test_only_the_meaning_is_compared():
    reordered = {"nodes": dict(reversed(BASE["nodes"].items())), "repair_policy": True}
    assert compare_configs(edited(), edited(reordered)) == []
    assert overall_effect([]) is LIVE


@pytest.mark.parametrize(
    ("edit", "there", "back"),
    [
        (DMZ, LIVE, LIVE),
        ({"groups.second": SECOND}, LIVE, LIVE),
        ({"groups.main.vips.lan": ["192.0.2.250"]}, LIVE, LIVE),
        ({"groups.main.order": ["gw2", "gw1"]}, LIVE, LIVE),
        ({"groups.main.order": ["gw1"]}, RESTART, LIVE),
        ({"groups.main.on_role": [{"run": "true"}]}, LIVE, LIVE),
        ({"checks.up": {"command": {"run": "true"}}}, LIVE, LIVE),
        ({"accounting": {"folder": "/var/log/hafw"}}, LIVE, LIVE),
        ({"groups.main.vrid": 9}, RESTART, RESTART),
        ({"groups.main.index": 9}, REFUSED, REFUSED),
        ({"groups.main": None, "groups.other": BASE["groups"]["main"]}, RESTART, RESTART),
        ({"lease.lease_ms": 200, "metrics.port": 9000}, RESTART, RESTART),
        ({"lease.port": 9000, "lease.lease_ms": 200}, REFUSED, REFUSED),
        ({"nodes.wit": None}, RESTART, RESTART),
        ({"nodes.wit": None, "nodes.new": BASE["nodes"]["wit"]}, REFUSED, REFUSED),
        ({"nodes.gw1.segments.lan.device": "eth7"}, RESTART, RESTART),
        (BALANCED, RESTART, RESTART),
        (UNREPLICATED, LIVE, LIVE),
    ],
)
def test_a_change_and_its_reversal_are_classified(edit, there, back):
    assert overall_effect(compare_configs(edited(), edited(edit))) is there
    assert overall_effect(compare_configs(edited(edit), edited())) is back


@pytest.mark.parametrize(
    ("before", "after", "effect"),
    [
        ({}, UNREPLICATED | SLOWER, REFUSED),
        (UNREPLICATED, SLOWER, REFUSED),
        (UNREPLICATED, UNREPLICATED | SLOWER, REFUSED),
        (UNREPLICATED, UNREPLICATED | DMZ, LIVE),
        (BALANCED, BALANCED | UNREPLICATED, REFUSED),
        (BALANCED | UNREPLICATED, BALANCED, LIVE),
    ],
)
def test_a_rolling_restart_needs_replication(before, after, effect):
    assert overall_effect(compare_configs(edited(before), edited(after))) is effect


def test_two_nodes_must_keep_one_link():
    first = {"nodes.gw1.links.sync0.address": "203.0.113.77/25"}
    second = {"nodes.gw1.links.sync1.address": "203.0.113.177/25"}
    assert overall_effect(compare_configs(edited(), edited(first))) is RESTART
    assert overall_effect(compare_configs(edited(), edited(first, second))) is REFUSED


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            {"groups.main.vips.lan": ["192.0.2.254", "192.0.2.250"]},
            {"groups.second.vips.lan": ["192.0.2.253", "192.0.2.250"]},
        ),
        ({}, {"groups.second": None, "groups.third": SECOND | {"index": 3}}),
        ({"groups.main.own_next_hop": ["lan"]}, {"groups.second.own_next_hop": ["lan"]}),
        (
            {"devices.vpn": {"device": "wg0", "group": "main"}},
            {"devices.vpn": {"device": "wg0", "group": "second"}},
        ),
    ],
)
def test_nothing_passes_to_another_group_in_one_step(before, after):
    both = {"groups.second": SECOND}
    assert overall_effect(compare_configs(edited(both, before), edited(both, after))) is REFUSED


@pytest.mark.parametrize(
    ("edit", "effect"),
    [
        ({"groups.main.weights": {"gw1": 5}}, LIVE),
        ({"groups.main.vips.lan": ["192.0.2.254", "192.0.2.250"]}, LIVE),
        ({"groups.main.order": ["gw2", "gw1"]}, LIVE),
        (DMZ, RESTART),
        ({"groups.second": SECOND}, RESTART),
        ({"groups.main.handoff_packets": 5}, RESTART),
        ({"quiet_segments": ["wan"]}, RESTART),
    ],
)
def test_the_hand_off_of_a_balanced_group_does_not_change_live(edit, effect):
    assert overall_effect(compare_configs(edited(BALANCED), edited(BALANCED, edit))) is effect


def test_each_change_has_its_path_and_names_the_values():
    vips = {"groups.main.vips.lan": ["192.0.2.250"], "lease.lease_ms": 200}
    found = {change.path: change.text for change in compare_configs(edited(), edited(vips, DMZ))}
    assert set(found) == {*vips, *DMZ}
    assert "192.0.2.250" in found["groups.main.vips.lan"]
    assert "200" in found["lease.lease_ms"]


def test_commands_and_urls_are_never_quoted():
    def with_secret(secret):
        return edited({
            "groups.main.on_role": [{"run": secret}],
            "checks.one": {"command": {"run": secret}},
            "checks.two": {"http": {"url": f"http://192.0.2.1/{secret}"}},
        })  # fmt: skip

    configs = edited(), with_secret("secret1"), with_secret("secret2"), edited()
    for old, new in pairwise(configs):
        changes = compare_configs(old, new)
        assert len(changes) == 3
        assert "secret" not in str(changes)


def leaves_of(annotation, path=()):
    """Yield the path of every key that has a plain value, with * for a name or a list's entry."""
    models = [
        one
        for one in (annotation, *typing.get_args(annotation))
        if isinstance(one, type) and issubclass(one, Model)
    ]
    if not models:
        yield path
        return
    if typing.get_origin(annotation) in (dict, list):
        path = (*path, "*")
    for name, field in models[0].model_fields.items():
        yield from leaves_of(field.annotation, (*path, name))


def values_at(value, path):
    """Return the set of values that a path of `leaves_of` has in a configuration."""
    if value is None or not path:
        return set() if value is None else {repr(value)}
    if path[0] != "*":
        return values_at(getattr(value, path[0]), path[1:])
    entries = value.values() if isinstance(value, dict) else value
    return {found for entry in entries for found in values_at(entry, path[1:])}


def matches(path, key):
    return len(path) == len(key) and all(map(fnmatch, path, key))


def test_the_series_of_the_lab_change_every_key_three_times_in_a_row():
    runs = [
        (effects, list(pairwise(configs_of(series))))
        for effects, all_series in (({LIVE}, LIVE_SERIES), ({LIVE, RESTART}, RESTART_SERIES))
        for series in all_series.values()
    ]
    runs.append(({REFUSED}, [configs_of([edit]) for edit in REFUSED_EDITS]))
    runs += [({LIVE}, pairwise(LIVE_ROUTED)), ({RESTART}, pairwise(RESTART_ROUTED))]
    runs.append(({LIVE}, pairwise(LIVE_PROVIDERS)))
    # AWS needs a mock, and PPPoE, VLANs and cake need a virtual machine.
    elsewhere = {"aws", "pppoe", "vlans", "shaping"}
    leaves = {leaf for leaf in leaves_of(ClusterConfig) if elsewhere.isdisjoint(leaf)}
    entries = {tuple(key.split(".")) for key in RULES if key.endswith("*")}
    missing = leaves | entries
    for effects, steps in runs:
        changed = []
        for old, new in steps:
            changes = compare_configs(old, new)
            assert overall_effect(changes) in effects
            paths = [at.path.split(".") for at in changes]
            keys = {key for key in entries for path in paths if matches(path, key)}
            changed.append(
                keys | {at for at in leaves if values_at(old, at) != values_at(new, at)}
            )
        for first, second, third in zip(changed, changed[1:], changed[2:], strict=False):
            missing -= first & second & third
    assert missing == set()

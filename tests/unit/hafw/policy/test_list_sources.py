"""Test how policy.yaml declares lists with a URL or host names, and how their spans merge."""

from functools import reduce
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import hafw.lab
from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.lists import spans
from hafw.lists.list_sources import host_name, url_problem
from hafw.lists.spans import DELETED, FOREVER, active_spans, merged, range_of, whole_content
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.lint.list_fetches import blocked_fetches
from hafw.policy.lint.nft_files import file_warnings
from hafw.policy.lint.own_networks import guarded_sources
from hafw.policy.reader import load_policy, pack, validate_policy
from hafw.policy.schema.addresses import referenced_files
from hafw.policy.sources import unpack

CLUSTER = load_cluster(Path(hafw.lab.__file__).with_name("cluster.yaml"))
HEAD = "zones: {lan: [lan], wan: [wan]}\nnat: {masquerade: [{from: lan, to: wan}]}\n"
URL = "https://me:s3cret@feeds.example.org:8443/s3cret/list?key=s3cret"


def policy(value, rules="{source: x, action: drop}"):
    text = f"{HEAD}addresses:\n  x: {value}\nrules: [{rules}]\n"
    return validate_policy(parse_document("policy.yaml", text), CLUSTER)


@pytest.mark.parametrize(
    ("value", "sets", "warns"),
    [
        (f'{{url: "{URL}"}}', ["list"], True),
        ("[192.0.2.7, a.example.org]", ["list"], True),
        ("[192.0.2.7, a.example.org]", ["list", "live"], False),
        ("[192.0.2.7]", ["list"], False),
    ],
)
def test_an_nft_file_that_misses_the_fetched_entries_gets_a_warning(tmp_path, value, sets, warns):
    rules = "".join(f"ip saddr @{kind}_x_4 drop\n" for kind in sets)
    (tmp_path / "own.nft").write_text(f"table inet hafw {{\nchain own {{\n{rules}}}\n}}\n")
    file = tmp_path / "policy.yaml"
    file.write_text(f"{HEAD}addresses:\n  x: {value}\nnft: [own.nft]\n")
    found = file_warnings(load_policy(file, CLUSTER), CLUSTER)
    assert any("own.nft:3: @list_x_4 has only the fixed" in line for line in found) == warns


def test_names_and_addresses_share_a_list():
    listed = policy("[B.example.org., 192.0.2.7, a.example.org, b.example.org]").addresses["x"]
    assert listed.texts() == ["192.0.2.7"]
    assert listed.source.hosts == ("a.example.org", "b.example.org")
    assert (listed.source.refresh_s, listed.source.keep_s) == (60, 3600)
    other = policy("{hosts: a.example.org, refresh_s: 10, keep_s: 0}").list_sources["x"]
    assert (other.hosts, other.refresh_s, other.keep_s) == (("a.example.org",), 10, 0)


@pytest.mark.parametrize("value", [f'{{url: "{URL}"}}', "[a.example.org]"])
def test_the_ruleset_is_that_of_a_live_list_but_the_hash_is_not(value):
    outside = "{from: wan, source: x, action: drop}"  # An inside live list also takes MACs.
    refreshed, live = policy(value, outside), policy("{live: true}", outside)
    assert compile_policy(refreshed, CLUSTER, "gw1") == compile_policy(live, CLUSTER, "gw1")
    other = policy(value.replace("example.org", "example.net"), outside)
    assert len({*map(policy_hash, (refreshed, live, other))}) == 3


def test_a_source_is_shown_without_credentials():
    source = policy(f'{{url: "{URL}"}}').list_sources["x"]
    assert (source.url, source.shown) == (URL, "https://feeds.example.org:8443/...")
    assert "s3cret" not in repr(policy(f'{{url: "{URL}"}}'))


@pytest.mark.parametrize(
    "value",
    [
        f'"{URL}"', f'["{URL}"]', f'{{hosts: ["{URL}"]}}', f'{{urll: "{URL}"}}',
        f'{{url: "{URL} "}}', f'{{url: ["{URL}"]}}', f'{{url: "{URL}", live: true}}',
        f'{{url: "{URL}", refresh_s: 1}}', f'{{url: "{URL}", refresh_s: true}}',
        f'{{url: "{URL}", keep_s: 5}}', f'{{url: "{URL}", except_local: 0}}',
        f'{{url: "{URL}", hosts: [a.example.org]}}', "{url: https://example.org/a,s3cret}",
        '{url: "ftp://me:s3cret@example.org/"}', '{url: "https://me:s3cret/x@example.org/"}',
        '{url: "https://me:1/s3cret@example.org/"}', '{url: "https://:s3cret"}',
        '{url: "file://s3cret"}', '{url: "https://[s3cret/"}', "{refresh_s: 60}",
        "{file: a.txt, refresh_s: 60}", "{hosts: []}", "{hosts: [192.0.2.7]}", "banned.txt",
        "[192.0.2.xx]", "[192.0.2.300]", "[server]", '["*.example.org"]',
        str([f"h{n}.example.org" for n in range(257)]),
    ],
)  # fmt: skip
def test_a_bad_source_is_refused_without_being_quoted(value):
    with pytest.raises(ConfigError) as raised:
        policy(value)
    assert all(one.path.startswith("addresses.x") for one in raised.value.problems)
    assert "s3cret" not in str(raised.value)


def test_a_rule_takes_no_host_name():
    with pytest.raises(ConfigError) as raised:
        policy("[]", "{destination: a.example.org, action: drop}")
    assert [one.path for one in raised.value.problems] == ["rules.0.destination"]


@settings(derandomize=True, deadline=None)
@given(st.sampled_from(["", "http://", "file://"]), st.text("a1.:/@[]%?#-\0\xe9", max_size=12))
def test_any_text_is_judged_without_an_exception(start, rest):
    assert isinstance(url_problem(start + rest), str)
    assert host_name(rest) is None or host_name(rest).encode("idna")


def test_a_refreshed_file_is_no_part_of_the_policy(tmp_path):
    """Otherwise each change of the file would count as an edit of the policy."""
    text = f"{HEAD}addresses:\n  x: {{url: 'file://{tmp_path}/feed', file: fixed}}\n"
    (file := tmp_path / "policy.yaml").write_text(text)
    (tmp_path / "fixed").write_text("198.18.0.1\n")
    assert referenced_files(text.encode()) == ["fixed"]
    assert [*unpack(pack(file))] == ["policy.yaml", "fixed"]
    listed = load_policy(file).addresses["x"]
    assert (listed.texts(), listed.source.refresh_s) == (["198.18.0.1"], 60)


def test_only_a_url_leaves_out_the_cluster_s_networks():
    def local(value):
        return guarded_sources(policy(value), CLUSTER)["x"].local

    assert {"192.0.2.0/24", "2001:db8:2::/64"} <= {*local(f'{{url: "{URL}"}}')}
    assert local(f'{{url: "{URL}", except_local: false}}') == local("[a.example.org]") == ()


CLOSED = "{from: self, to: wan, action: reject}"


@pytest.mark.parametrize(
    ("value", "rules", "count"),
    [
        (f'{{url: "{URL}"}}', CLOSED, 2),
        (f'{{url: "{URL}"}}', f"{{from: self, services: dns, action: accept}}, {CLOSED}", 1),
        ('{url: "http://198.18.0.1/"}', f"{{from: self, tcp: 80, action: accept}}, {CLOSED}", 0),
        ('{url: "file:///feed"}', CLOSED, 0),
        ("[a.example.org]", "{from: self, udp: 53, action: drop}", 1),
        ("[a.example.org]", "{from: self, to: lan, action: drop}", 0),
        ("[a.example.org]", "{from: self, destination: x, action: drop}, {action: drop}", 0),
    ],
)
def test_rules_that_refuse_a_refresh_are_reported(value, rules, count):
    assert len([*blocked_fetches(policy(value, rules))]) == count


# ---- spans --------------------------------------------------------------------------------------

TOP = 2**32 - 1
contents = st.sets(st.sampled_from([0, 1, 2, 5, 6, 9, TOP - 1, TOP])).map(sorted)


@settings(derandomize=True, deadline=None)
@given(st.lists(contents, min_size=1, max_size=4), contents, st.randoms(use_true_random=False))
def test_the_newest_content_wins_completely_in_any_order(versions, by_hand, rng):
    updates = [whole_content([(n, n) for n in one], 4, at) for at, one in enumerate(versions, 2)]
    newest = updates[-1]
    updates.append(spans.spans_of([(n, n) for n in by_hand], 4, (1, FOREVER)))
    rng.shuffle(updates)
    assert reduce(lambda have, more: merged(have, more), updates, []) == newest
    assert reduce(lambda have, more: spans._combined(have, more, max), updates, []) == newest
    ranges = map(range_of, active_spans(newest, 9))
    assert [n for first, last in ranges for n in range(first, last + 1)] == versions[-1]


def test_a_later_change_by_hand_is_merged_into_a_whole_content():
    content = whole_content([(5, 9)], 6, 2)
    change = spans.spans_of([(7, 7)], 6, (3, DELETED))
    for both in (merged(content, change), merged(change, content)):
        assert [*map(range_of, active_spans(both, 9))] == [(5, 6), (8, 9)]


def test_what_a_gateway_has_already_is_not_combined_again(monkeypatch):
    monkeypatch.delattr(spans, "_combined")
    added = spans.spans_of([(1, 1), (3, 3)], 4, (1, FOREVER))
    assert merged(added, list(added)) == added


@pytest.mark.parametrize(
    ("rules", "only_refuses"),
    [
        ("{destination: x, action: drop}", True),
        ("{except_destination: x, action: accept}", True),
        ("{destination: x, action: accept}", False),
        ("{except_source: x, action: reject}", False),
        ("{source: x, tcp: 22, action: drop}, {source: x, action: accept}", False),
    ],
)
def test_a_list_of_names_knows_whether_it_can_give_access(rules, only_refuses):
    sources = guarded_sources(policy("[a.example.org]", rules), CLUSTER)
    assert sources["x"].only_refuses is only_refuses

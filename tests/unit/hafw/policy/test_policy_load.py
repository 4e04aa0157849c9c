"""Test how a policy load finds the rule that the kernel refused, and records its result."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.policy.loader.client import (
    PolicyResult,
    RulesetRecord,
    parse_result,
    read_batch,
    read_ruleset,
    write_batch,
)
from hafw.policy.loader.dry_run import find_culprit
from hafw.policy.schema.model import Policy
from tests.support.paths import ROOT

CLUSTER = load_cluster(ROOT / "hafw/lab/cluster.yaml")


def policy_of(count):
    return Policy.model_validate(
        {
            "zones": {"lan": ["lan"], "wan": ["wan"]},
            "rules": [{"action": "accept", "comment": f"rule {n}"} for n in range(count)],
            "helpers": {"ftp": [21]},
            "nat": {"masquerade": [{"from": "lan", "to": "wan"}]},
        }
    )


@given(st.integers(1, 60), st.data())
def test_the_first_bad_rule_is_found_in_few_tries(count, data):
    policy = policy_of(count)
    bad = data.draw(st.sets(st.integers(0, count - 1), min_size=1, max_size=3))
    words = {f"rule {n}" for n in bad}
    tries = asked = 0

    def refused(part):
        nonlocal tries, asked
        tries += 1
        asked += len(part.rules)
        return any(rule.comment in words for rule in part.rules)

    assert find_culprit(policy, refused) == f"rules.{min(bad)}"
    assert tries <= 3 + (count + 2).bit_length()
    assert asked <= count + 2  # In total, about one dry run of all rules.


@pytest.mark.parametrize(
    ("path", "is_there"),
    [
        ("helpers.ftp", lambda policy: "ftp" in policy.helpers),
        ("nat.masquerade.0", lambda policy: bool(policy.nat.masquerade)),
    ],
)
def test_parts_that_are_no_rules_are_found_too(path, is_there):
    assert find_culprit(policy_of(3), is_there) == path


def test_nobody_is_blamed_for_what_every_policy_needs():
    assert find_culprit(policy_of(3), lambda part: True) is None
    assert find_culprit(policy_of(3), lambda part: False) is None


def test_the_result_is_the_last_line():
    assert parse_result(b'noise\n{"ok":true,"hash":"ab","rules":3}\n') == PolicyResult(
        ok=True, hash="ab", rules=3
    )
    assert parse_result(b"") is None
    assert parse_result(b"Traceback\n") is None


def test_the_record_of_a_load(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    assert read_ruleset(paths) is None
    paths.run.mkdir(parents=True)
    file = paths.run / "ruleset.json"
    file.write_text('{"file":"p","hash":"a","ruleset":"b","kernel":"c","rules":1,"loaded_at":"t"}')
    assert read_ruleset(paths) == RulesetRecord("p", "a", "b", "c", 1, "t")
    file.write_text("{")
    assert read_ruleset(paths) is None


def test_a_kept_transaction_is_that_of_the_record_and_whole(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    write_batch(paths, "b", b"messages")
    assert read_batch(paths) is None, "nothing says that it was loaded"
    record = '{"file":"p","hash":"a","ruleset":"b","kernel":"c","rules":1,"loaded_at":"t"}'
    (paths.run / "ruleset.json").write_text(record)
    assert read_batch(paths) == b"messages"
    (paths.run / "ruleset.json").write_text(record.replace('"b"', '"other"'))
    assert read_batch(paths) is None
    (paths.run / "ruleset.json").write_text(record)
    file = paths.run / "ruleset.batch"
    file.write_bytes(file.read_bytes()[:-1])
    assert read_batch(paths) is None

"""Test the key `quorum`, and that the older keys of `lease` keep their meaning."""

from datetime import UTC, datetime

import pytest

from cluster.lease.settling import files_digest
from hafw.base.conditions import hafwd
from hafw.base.conditions.leased import SOLE_VOTER
from hafw.base.errors import ConfigError
from hafw.config.changes import Effect, compare_configs
from hafw.config.lease_changes import cluster_digest
from hafw.config.load import read_cluster
from hafw.revisions.cluster_file import compare_with_file
from hafw.status.document import merge
from hafw.status.overview import render_overview
from hafw.status.rows import build_tables
from tests.support.small_office import TWO_PORTS, WITH_CABLE
from tests.support.status_faults import Cluster

STRICT = "quorum: strict\n"
TAKE_OVER = "quorum: take-over\n"
OLD_STRICT = "lease: {strict_majority: true}\n"
OLD_TAKE_OVER = "lease: {two_node_fallback: true, lone_takeover: true}\n"
FALLBACK = "lease: {two_node_fallback: true}\n"


def cluster(lines=""):
    return read_cluster(WITH_CABLE + lines)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (OLD_STRICT, STRICT),
        (FALLBACK, "quorum: fallback\n"),
        (OLD_STRICT, STRICT + OLD_STRICT),
        (OLD_TAKE_OVER, TAKE_OVER),
        (OLD_TAKE_OVER, TAKE_OVER + FALLBACK),
        (OLD_TAKE_OVER, "quorum: majority\n" + OLD_TAKE_OVER),
        ("lease: {strict_majority: false}\n", "quorum: majority\n"),
    ],
)
def test_rewriting_the_older_keys_changes_nothing(old, new):
    before = cluster(old)
    after = cluster(new)
    assert before == after
    assert compare_configs(before, after) == []
    assert cluster_digest(before) == cluster_digest(after)
    assert files_digest(before) == files_digest(after)
    assert before.model_dump(exclude_defaults=True) == after.model_dump(exclude_defaults=True)


@pytest.mark.parametrize(
    ("old", "new", "text", "effect"),
    [
        ("", TAKE_OVER, "from majority to take-over", Effect.LIVE),
        (OLD_TAKE_OVER, "", "from take-over to majority", Effect.LIVE),
        (FALLBACK, TAKE_OVER, "from fallback to take-over", Effect.LIVE),
        ("", STRICT, "from majority to strict", Effect.RESTART),
        (STRICT, TAKE_OVER, "from strict to take-over", Effect.RESTART),
    ],
)
def test_a_change_names_the_key_and_keeps_its_effect(old, new, text, effect):
    [change] = compare_configs(cluster(old), cluster(new))
    assert (change.path, change.effect) == ("quorum", effect)
    assert change.text.endswith(text)


@pytest.mark.parametrize(
    ("quorum", "key", "value"),
    [
        ("strict", "strict_majority", "false"),
        ("strict", "two_node_fallback", "true"),
        ("strict", "lone_takeover", "true"),
        ("take-over", "strict_majority", "true"),
        ("take-over", "two_node_fallback", "false"),
        ("take-over", "lone_takeover", "false"),
    ],
)
def test_a_contradiction_is_refused(quorum, key, value):
    with pytest.raises(ConfigError, match=f"lease.{key}: contradicts quorum: {quorum}"):
        cluster(f"quorum: {quorum}\nlease: {{{key}: {value}}}\n")


@pytest.mark.parametrize(
    ("text", "need"),
    [
        (TWO_PORTS, "a cable"),
        (WITH_CABLE + "lease: {heartbeat_ms: 30}\n", "lease_ms: 120"),
        (WITH_CABLE + "quiet_segments: [lan, wan]\n", "not in quiet_segments"),
    ],
    ids=["link", "lease", "quiet"],
)
def test_a_refusal_says_what_take_over_needs(text, need):
    with pytest.raises(ConfigError, match=f"quorum: take-over needs .*{need}"):
        read_cluster(text + TAKE_OVER)


def test_an_edit_of_the_file_is_reported_by_its_meaning(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(WITH_CABLE + TAKE_OVER)
    assert compare_with_file(cluster(OLD_TAKE_OVER), WITH_CABLE + OLD_TAKE_OVER, file) is None
    edited = hafwd.CLUSTER_FILE_EDITED(file=str(file), what="quorum")
    assert compare_with_file(cluster(), WITH_CABLE, file) == edited


@pytest.mark.parametrize("text", [TWO_PORTS, WITH_CABLE], ids=["two-ports", "cable"])
def test_status_says_what_the_site_lacks_for_the_value_that_it_names(text):
    facts = Cluster().alarm("gw1", "leased", SOLE_VOTER(peer="gw1")).nodes["gw1"]
    document = merge("lab", [build_tables(read_cluster(text), facts)])
    overview = render_overview(document, width=500, now=datetime.now(UTC))
    assert "only with quorum: take-over" in overview
    assert ("such as a cable" in overview) == (text == TWO_PORTS)

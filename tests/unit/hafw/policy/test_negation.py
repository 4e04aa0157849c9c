"""Test that no exclamation mark or other YAML tag is dropped, and the keys that do negate."""

import random
import re

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster, load_installed_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import load_policy, pack, read_policy
from hafw.tools.setup.node_files import check_texts
from tests.support.own_lab import FOLDER

CLUSTER = load_cluster(FOLDER / "cluster.yaml")


@pytest.fixture
def written(tmp_path):
    def write(*rules, zones="lan: [lan], wan: [wan]"):
        lines = "".join(f"  - {{action: accept, {rule}}}\n" for rule in rules)
        file = tmp_path / "policy.yaml"
        file.write_text(f"zones: {{{zones}}}\nrules:\n{lines}")
        return file

    return write


@pytest.mark.parametrize(
    "rule",
    [
        "to: ! lan",
        "to: !lan",
        'to: "!lan"',
        "to: !not lan",
        "to: &zone ! lan",
        "to: [wan, ! lan]",
        "to: [!wan, lan]",
        "to: !<!> lan",
        "! to: lan",
        "from: &zone lan, to: ! *zone",
        "destination: ! 10.0.1.0/24",
        "destination: != 10.0.1.0/24",
        'source: ! "2001:db8::/32"',
        "services: ! [ssh, smtp]",
        "tcp: ! 22",
        "log: ! {level: info}",
        "comment: !important rule",
        "comment: !!binary aGk=",
    ],
)
def test_a_mark_is_refused_with_its_line_and_the_keys_that_negate(written, rule):
    with pytest.raises(ConfigError, match=r"policy\.yaml:3: .*except_to"):
        load_policy(written(rule))


@pytest.mark.parametrize(
    "rule", ["comment: !!null text", "to: !!int lan", "to: !!str [lan]", "tcp: !!int ''"]
)
def test_a_standard_tag_must_fit_its_value(written, rule):
    with pytest.raises(ConfigError, match="does not fit its tag"):
        load_policy(written(rule))


def test_standard_tags_and_marks_in_text_keep_working(written):
    tagged = "!!str to: !!seq [lan], tcp: !!int '22', comment: !!str 5, counter: !!bool false"
    plain = "to: lan, tcp: 22, comment: '5', counter: false"
    assert load_policy(written(tagged)) == load_policy(written(plain))
    assert load_policy(written("comment: '! keep!'")).rules[0].comment == "! keep!"


def test_a_key_under_both_of_its_names_is_refused(written):
    with pytest.raises(ConfigError, match="from_"):
        load_policy(written("from: lan, from_: wan"))


def test_a_mark_at_any_place_is_refused_or_kept_as_text():
    text = re.sub(r"#.*", "", (FOLDER / "policy.yaml").read_text())
    places = [word.start() for word in re.finditer(r"[\w\"]+|[\[{-]", text)]
    rng = random.Random(1)
    for place in rng.sample(places, 60):
        marked = text[:place] + rng.choice(["! ", "!", "!not "]) + text[place:]
        try:
            document = parse_document("policy.yaml", marked)
        except ConfigError:
            continue
        assert document.problems or "!" in str(document.value), marked


def test_a_stored_policy_keeps_its_meaning_but_a_new_one_is_not_stored(written, tmp_path):
    file = written("to: ! lan")
    with pytest.raises(ConfigError):
        pack(file)
    (tmp_path / "stored").write_bytes(pack(file, is_installed=True))
    document, policy = read_policy(tmp_path / "stored")
    assert document.ignored_lines == (3,)
    assert policy == load_policy(written("to: lan"))


def test_only_an_installed_cluster_file_may_have_a_mark(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text((FOLDER / "cluster.yaml").read_text().replace("order:", "order: !"))
    assert load_installed_cluster(file) == CLUSTER
    with pytest.raises(ConfigError, match=r"groups\.main\.order"):
        load_cluster(file)


def test_a_backup_with_a_mark_is_restored_with_a_warning(written):
    texts = (FOLDER / "cluster.yaml").read_text(), written("to: ! lan").read_text()
    assert "policy.yaml:3" in check_texts(*texts, is_installed=True).warnings[-1]
    with pytest.raises(ConfigError):
        check_texts(*texts)


@pytest.mark.parametrize(
    ("excepting", "spelled"),
    [
        ("from: lan, except_to: lan", "from: lan, to: wan"),
        ("except_from: wan, to: self", "from: lan, to: self"),
        ("to: [any, self], except_to: [wan]", "to: [lan, self]"),
        ("from: [lan, wan], except_from: lan, except_to: wan", "from: wan, to: lan"),
    ],
)
def test_a_zone_exception_compiles_and_lints_like_the_other_zones(written, excepting, spelled):
    def result(rule):
        policy = load_policy(written(rule, spelled), CLUSTER)
        commands = compile_policy(policy, CLUSTER, "gw1", merged=False)["nftables"]
        rules = [command for command in commands if "rule" in command.get("add", ())]
        assert rules
        return rules, policy_warnings(policy, CLUSTER)

    assert result(excepting) == result(spelled)


@pytest.mark.parametrize("zones", ["lna", "self", "any", "[lan, wan]", "[]", "null"])
def test_a_zone_exception_that_cannot_be_meant_is_refused(written, zones):
    with pytest.raises(ConfigError, match=r"rules\.0\.except_to"):
        load_policy(written(f"except_to: {zones}"))


def test_a_zone_exception_does_not_silently_exclude_a_segment_without_a_zone(written):
    with pytest.raises(ConfigError, match="wan is in no zone"):
        load_policy(written("to: [any, self], except_to: lan", zones="lan: [lan]"), CLUSTER)

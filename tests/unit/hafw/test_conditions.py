"""Test that the catalogue of conditions is consistent and compatible with other releases."""

import ast
import graphlib
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from docs.generate.conditions import page
from hafw.base.conditions import Condition, catalogue, fitness, raftd, status
from hafw.base.conditions.fields import FIELD_TYPES, LISTS, FieldType
from hafw.base.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.base.conditions.model import (
    FAILURE,
    KINDS,
    NOTE,
    UNCLASSIFIED,
    WARNING,
    Failover,
    Kind,
    accept,
    received,
)
from hafw.base.ipc.messages import decode_leased, encode
from hafw.features.uplinks.routing import upstream_check_fails
from hafw.status.document import merge
from hafw.status.report import REPORT_BYTES, change_checksum, decode_report, encode_report
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, build_report, document, leased
from tests.support.status_faults import FAULTS, Cluster

ROOT = Path(__file__).resolve().parents[3]
SAMPLES = {
    FieldType.NAME: "a1",
    FieldType.INTERFACE: "eth0.7",
    FieldType.UNIT: "wg-quick@wg0.service",
    FieldType.ADDRESS: "192.0.2.1",
    FieldType.FOREIGN_CHAIN: "ip filter FORWARD",
    FieldType.NUMBER: 7,
    FieldType.MEASURE: 2,
    FieldType.FLAG: True,
    FieldType.TEXT: "any {text} [at|all]",
}
NO_CARRIER = fitness.NO_CARRIER(segment="wan", interface="eth0")


def sample(kind, *, empty=False):
    """Return a condition of the kind with every field filled, or with every field empty."""
    values = {name: SAMPLES[FIELD_TYPES[name]] for name in kind.fields}
    values = {name: [value] if name in LISTS else value for name, value in values.items()}
    return kind(**{name: type(value)() if empty else value for name, value in values.items()})


@pytest.mark.parametrize("empty", [False, True])
def test_every_kind_renders_and_survives_the_wire(empty):
    for kind in KINDS.values():
        condition = sample(kind, empty=empty)
        for text in (str(condition), condition.remedy("gw1")):
            assert not set("[]|`") & set(text.replace(SAMPLES[FieldType.TEXT], "")), kind
        condition.command("gw1")
        decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(condition), type=Condition)
        assert accept(decoded, "") == condition


def test_every_call_of_a_kind_gives_exactly_its_fields():
    """Some conditions are too rare for a test, and a wrong field would end the daemon."""
    modules = {module.__name__.rpartition(".")[2]: module for module in catalogue.MODULES}
    by_name = {name: at for one in modules.values() for name, at in vars(one).items()}
    checked = 0
    for path in (
        path for top in ("hafw", "cluster", "sync") for path in (ROOT / top).rglob("*.py")
    ):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if "hafw.base.conditions" in source else ():
            match node:
                case ast.Call(ast.Attribute(ast.Name(module), name)) if module in modules:
                    kind = vars(modules[module]).get(name)
                    assert kind or not name.isupper(), f"{path}:{node.lineno}"
                case ast.Call(ast.Name(name)):
                    kind = by_name.get(name)
                case _:
                    continue
            given = {keyword.arg for keyword in node.keywords}
            if isinstance(kind, Kind) and None not in given:
                assert given == set(kind.fields), f"{path}:{node.lineno}"
                checked += 1
    assert checked > 100


@pytest.mark.parametrize(
    ("severity", "effect"), [(FAILURE, None), (WARNING, None), (NOTE, Failover.BLOCKED)]
)
def test_a_condition_cannot_miss_its_effect_on_a_failover(severity, effect):
    with pytest.raises(AssertionError, match="failover"):
        Kind("forgotten", severity, "text", failover=effect)
    assert "forgotten" not in KINDS


def test_causes_exist_and_form_no_cycle():
    for kind in KINDS.values():
        for rule in kind.follows:
            assert {*rule.same, *rule.where} <= {"node", *KINDS[rule.code].fields}, kind
            assert {*rule.same.values(), *rule.only} <= {"node", *kind.fields}, kind
    causes = {code: [rule.code for rule in kind.follows] for code, kind in KINDS.items()}
    graphlib.TopologicalSorter(causes).prepare()


def test_the_reference_page_is_current():
    written = (ROOT / "docs/reference/conditions.md").read_text()
    assert written == page(), "run python -m docs.generate.conditions"
    assert all(f"| `{code}` |" in written for code in KINDS)


def test_a_daemon_loads_only_its_part_of_the_catalogue():
    program = "import sys, hafw.base.conditions.leased; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"hafw.base.conditions.catalogue", "hafw.config", "pydantic"} & set(loaded)


@pytest.mark.parametrize(
    "wrong",
    [
        Condition("of_a_later_release"),
        Condition(NO_CARRIER.code, {"segment": "wan"}),
        NO_CARRIER.replace(interface="eth0; reboot"),
        NO_CARRIER.replace(interface="-f"),
        NO_CARRIER.replace(interface=["eth0"]),
        NO_CARRIER.replace(interface=7),
        fitness.CHAIN_DROPS_FLOWS(chain="inet hafw_policy forward"),
        status.DAEMON_STOPPED(program="hafwd", daemon="hafwd", pid=-1),
    ],
)
def test_an_invalid_condition_is_replaced_by_its_sentence(wrong):
    assert accept(wrong, "as sent") == UNCLASSIFIED(text="as sent")


def test_a_field_of_a_later_release_is_dropped():
    assert accept(NO_CARRIER.replace(speed=10), "") == NO_CARRIER


def test_a_daemon_cannot_raise_the_conditions_of_another():
    assert received(["a"], [NO_CARRIER], catalogue.FROM_RAFTD) == [UNCLASSIFIED(text="a")]


def test_a_released_daemon_sends_sentences_alone():
    old = Cluster().answer("gw2", "leased", alarms=["a: b", "c"], unfit=["a: b"])
    found = [(row["code"], row["problem"]) for row in document(old.nodes)["problems"]]
    assert found == [
        ("unclassified", "cannot forward: a: b"),
        ("unclassified", "alarm of leased: c"),
    ]


@pytest.mark.parametrize("words", [1, 200])
@pytest.mark.parametrize("sentence", [None, "in other words"])
def test_a_reason_for_being_unfit_is_one_problem_whatever_its_sentence(words, sentence):
    reason = fitness.INSPECTION_FAILS(reason=" ".join(["word"] * words))
    cluster = Cluster().unfit("gw2", reason)
    if sentence:
        cluster = cluster.answer("gw2", "leased", unfit=[sentence])
    assert [row["code"] for row in document(cluster.nodes)["problems"]] == [reason.code]


def test_the_tables_of_a_released_hafwd_have_no_codes():
    parts = [build_tables(CONFIG, facts) for facts in FAULTS["no carrier"]().nodes.values()]
    for row in (row for tables in parts for rows in tables.values() for row in rows):
        for key in ("code", "fields", "unfit_conditions", "stopped", "cause", "differs"):
            row.pop(key, None)
    assert "cannot forward: segment lan: no carrier on lan0" in str(
        merge("lab", parts)["problems"]
    )


def test_a_report_with_many_long_problems_fits_and_counts_them():
    errors = [status.GATE_UNREADABLE(error=f"{letter} " * 900) for letter in "abcdefghijklmnopq"]
    packed = encode_report(
        build_report(CONFIG, Cluster().alarm("gw2", "hafwd", *errors).nodes["gw2"])
    )
    report = decode_report(packed)
    assert len(packed) <= REPORT_BYTES
    assert (report.problem_count, report.problems[0].code) == (len(errors), "gate_unreadable")


def test_peers_learn_at_once_of_another_problem_but_not_of_its_age():
    def number(alarm):
        return change_checksum(
            build_report(CONFIG, Cluster().alarm("gw2", "raft", alarm).nodes["gw2"])
        )

    assert number(raftd.NO_LEADER(age_s=4)) == number(raftd.NO_LEADER(age_s=5))
    assert number(raftd.DUPLICATE_PEER(peer="gw1")) != number(raftd.DUPLICATE_PEER(peer="gw2"))


def test_an_uplink_follows_the_code_of_the_upstream_check_and_not_its_sentence():
    failing = Cluster().alarm("gw1", "leased", UPSTREAM_CHECK_FAILS(group="main", segment="wan"))
    reworded = replace(failing.nodes["gw1"].leased, alarms=["in other words"])
    assert [upstream_check_fails(reworded, name) for name in ("wan", "lan")] == [True, False]
    assert not upstream_check_fails(replace(failing.nodes["gw1"].leased, conditions=[]), "wan")


@pytest.mark.parametrize("value", [None, {"a": 1}, {1: []}, [None], [1.5], b"wan"])
def test_a_field_of_an_unknown_type_costs_at_most_the_code_of_its_condition(value):
    code, known = UPSTREAM_CHECK_FAILS.code, {"group": "main", "segment": "wan"}
    sent = [{"code": code, "fields": known | {name: value}} for name in ("later", "segment")]
    problems = [{"scope": "gw1", "problem": "words", **condition} for condition in sent]
    whole = {"node": "gw1", "problems": problems, "unfit_conditions": sent}
    report = decode_report(msgspec.msgpack.encode(whole))
    for found in (report.problems, report.unfit_conditions):
        accepted = [accept(Condition(at.code, at.fields), "words") for at in found]
        assert accepted == [UPSTREAM_CHECK_FAILS(**known), UNCLASSIFIED(text="words")]
    assert decode_report(msgspec.msgpack.encode(whole | {"node": value})) is None


def test_the_remedy_for_a_refused_spare_mac_names_the_virtual_mac_too():
    refusal = KINDS["self_test_mac_refused"](segment="lan", group="", mac="0a:00:00:00:00:01")
    assert "both the virtual MAC 00:00:5e:00:01:" in refusal.remedy("gw1")
    assert "the spare MAC 0a:00:00:00:00:01" in refusal.remedy("gw1")


def test_a_status_ignores_the_fields_of_a_later_release():
    status = replace(leased("gw1"), alarms=[str(NO_CARRIER)], conditions=[NO_CARRIER])
    fields = msgspec.msgpack.decode(encode(status))
    fields["later"] = 1
    fields["loop_delay"]["later"] = 2
    assert decode_leased(msgspec.msgpack.encode(fields)) == status

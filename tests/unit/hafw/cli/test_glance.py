"""Test that the status overview fits 80 columns, breaks no word and shows every node."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec import structs
from msgspec.structs import replace

from hafw.base.conditions.hafwd import CHILD_EXITED, UPGRADE_RUNNING
from hafw.base.human import format_ago_s
from hafw.status.document import merge, unknown_tables
from hafw.status.facts import DaemonFacts, PeerReportFacts
from hafw.status.layout import columns, fits, paragraph
from hafw.status.overview import render_overview
from hafw.status.report import GroupReport, NodeReport, PolicyReport, ProblemReport
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, document, facts, healthy

NOW = datetime.fromtimestamp(0, UTC) + timedelta(hours=3)
HASH = "c0ffee" * 8

ONLINE = "hosts have their router (IPv4, IPv6)"


def shown(result, width=80):
    return render_overview(result, width=width, now=NOW)


def report(name, *, groups=("main",), **more):
    roles = ["BACKUP", "ACTIVE", "BACKUP"]
    found = [
        GroupReport(group, role, True, "", 2) for group, role in zip(groups, roles, strict=False)
    ]
    policy = PolicyReport("in force", HASH, "s", 1)
    return PeerReportFacts(
        NodeReport(name, "gateway", "0.1.0", groups=found, policy=policy, **more), 900.0
    )


def asked_on_gw1(*heard):
    return merge("lab", [build_tables(CONFIG, replace(facts("gw1", active=True), heard=[*heard]))])


def test_a_healthy_cluster_of_three_fits_a_screen_whoever_is_asked():
    witness = PeerReportFacts(NodeReport("wit", "witness", "0.1.0"), 4000.0)
    alone = shown(asked_on_gw1(report("gw2"), witness))
    assert alone == shown(document(healthy()))
    assert alone == (
        f"cluster lab: healthy; {ONLINE}\n"
        "The loss of any one node, link or gateway port would be survived.\n"
        "\n"
        "node  role     fit  synced  lag  policy    last move\n"
        "gw1   ACTIVE   yes  yes     -    c0ffeec0  took main 3 h ago\n"
        "gw2   BACKUP   yes  yes     2    c0ffeec0  lost main 3 h ago\n"
        "wit   witness  -    -       -    -         -\n"
    )


@pytest.mark.parametrize(("path", "reassures"), [("sync0", True), ("wan", False)])
def test_no_survival_is_promised_while_a_segment_may_be_dead(path, reassures):
    own = facts("gw1", active=True)
    gw2, *others = own.leased.peers
    names = ("sync0", "sync1", "lan", "wan")
    links = [structs.replace(gw2.links[0], name=name, alive=name != path) for name in names]
    peers = [structs.replace(gw2, links=links), *others]
    own = replace(own, leased=structs.replace(own.leased, peers=peers))
    screen = " ".join(shown(merge("lab", [build_tables(CONFIG, own)])).split())
    assert ("would be survived" in screen) == reassures
    assert (f"heartbeats do not cross {path}" in screen) != reassures


@pytest.mark.parametrize("has_spare", [False, True])
def test_no_survival_is_promised_while_every_backup_reports_that_it_is_not_synced(has_spare):
    result = asked_on_gw1(report("gw2"))
    [gw2] = [row for row in result["reports"] if row["of"] == "gw2"]
    if has_spare:
        result["reports"].append(gw2 | {"of": "gw3"})
    gw2.update(synced=False, not_synced={"main": "fetching a snapshot"})
    assert ("would be survived" in shown(result)) == has_spare
    assert ("until gw2 is synced" in shown(result)) != has_spare


def test_what_another_node_says_of_itself_counts_unless_one_was_named():
    wrong = ProblemReport(
        "gw2", "cannot forward: net.ipv4.ip_forward is 0", "failure",
        "on gw2: sysctl -w net.ipv4.ip_forward=1",
    )  # fmt: skip
    said = report("gw2", unfit=["net.ipv4.ip_forward is 0"], problems=[wrong], problem_count=3)
    text = shown(asked_on_gw1(said))
    assert text.startswith(f"cluster lab: 2 problems; {ONLINE}\n\nPROBLEMS\n")
    assert "  gw2: cannot forward: net.ipv4.ip_forward is 0\n    -> on gw2: sysctl" in text
    assert "  gw2: 2 more problems\n    -> on gw2: hafwctl status\n" in text
    assert "gw2 BACKUP NO yes 2" in " ".join(text.split())
    tables = build_tables(CONFIG, replace(facts("gw1", active=True), heard=[said]))
    assert merge("lab", [tables], alone=True)["healthy"]


def test_a_node_that_rests_is_named_with_how_it_comes_back():
    result = asked_on_gw1(report("gw2"))
    for row in result["peers"]:
        row["state"] = "draining" if row["peer"] == "gw2" else "online"
    text = shown(result)
    assert text.startswith(f"cluster lab: healthy; {ONLINE}; gw2 is drained\n")
    assert "\nWhen gw2 may carry groups again: hafwctl node online gw2\n" in text
    result["nodes"][0]["state"] = "draining"
    assert "; gw1 is being drained;" in " ".join(shown(result).split())


def test_a_node_that_a_running_upgrade_has_drained_needs_no_command():
    result = asked_on_gw1(report("gw2"))
    for row in result["peers"]:
        row["state"] = "draining" if row["peer"] == "gw2" else "online"
    note = UPGRADE_RUNNING(leader="gw1", peer="gw2")
    row = {"node": "gw1", "source": "hafwd", "note": note.text}
    result["notes"].append(row | {"code": note.code, "fields": note.fields})
    text = shown(result)
    assert "node online" not in text
    assert "\nTo follow it, on gw1: hafwctl cluster upgrade\n" in text


def test_a_node_that_is_gone_is_not_shown_by_its_last_word():
    result = asked_on_gw1(report("gw2"))
    for row in result["peers"]:
        row["alive"] = False
    assert "gw2 UNREACHABLE - - - - " in " ".join(shown(result).split())


def test_what_two_daemons_say_of_one_thing_is_one_problem():
    cause = (
        "exit code 1: key /etc/hafw/gw1/raft.key does not exist; make one with: hafwctl key init"
    )
    nodes = healthy()
    down = DaemonFacts("raftd", "down", reason=cause)
    nodes["gw1"] = replace(
        nodes["gw1"], conditions=[CHILD_EXITED(daemon="raftd", reason=cause)],
        daemons=[*nodes["gw1"].daemons[:3], down],
    )  # fmt: skip
    text = shown(document(nodes))
    assert text.startswith(f"cluster lab: 1 problem; {ONLINE}\n")
    assert "as said above" not in text


def test_a_node_that_fell_silent_is_not_shown_from_memory():
    old = replace(report("gw2"), age_ms=240_000.0)
    text = " ".join(shown(asked_on_gw1(old)).split())
    assert "gw2: it has not reported for 240 s" in text
    assert "The loss of node gw1 may not be survived" in text
    assert "gw2 silent for 4 min" in text
    assert "gw2 no report yet - - - - " in " ".join(shown(asked_on_gw1()).split())


def test_nodes_of_a_release_without_reports_have_a_role_all_the_same():
    tables = build_tables(CONFIG, facts("gw2"))
    older = {name: rows for name, rows in tables.items() if name not in ("reports", "moves")}
    text = " ".join(shown(merge("lab", [older])).split())
    assert "gw1 ACTIVE main - " in text
    assert "gw2 BACKUP - " in text


@pytest.mark.parametrize("width", [80, 120])
@pytest.mark.parametrize("length", [3, 32])
@pytest.mark.parametrize("gateways", [2, 16])
def test_no_word_is_broken_and_no_line_too_long(gateways, length, width):
    groups = tuple(f"group{n}".ljust(length, "x") for n in range(3))
    names = [f"gw{n}".ljust(length, "y") for n in range(2, gateways + 1)]
    problem = ProblemReport("main", "no heartbeat from wit on any link", "failure", "look there")
    heard = [
        report(name, groups=groups, problems=[replace_scope(problem, name)], problem_count=1)
        for name in names
    ]
    result = asked_on_gw1(*heard)
    text = shown(result, width)
    assert max(map(len, text.splitlines())) <= width
    words = {word.rstrip(",;:") for word in text.split()}
    assert {*names, *groups} <= words
    assert " ".join(text.split()).count("no heartbeat from wit") == 1, "what all say is said once"
    assert text.startswith(f"cluster lab: 1 problem; {ONLINE}\n")


def replace_scope(problem, scope):
    return ProblemReport(scope, problem.problem, problem.severity, problem.do)


def test_a_table_wraps_then_drops_and_never_breaks_a_word():
    heads, rows = ["A", "B", "C"], [["one", "two three four", "0123456789"]]
    assert columns(heads, rows, 40)[1] == "one  two three four  0123456789"
    assert columns(heads, rows, 24)[1:] == ["one  two      0123456789", "     three", "     four"]
    assert fits(heads, rows, 22)
    assert not fits(heads, rows, 21)
    assert columns(heads, rows, 21, drop=["C"])[1] == "one  two three four"
    assert paragraph("a 0123456789 b", 5) == ["a", "0123456789", "b"]


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (-1, "0 s ago"),
        (119, "119 s ago"),
        (121, "2 min ago"),
        (7200, "2 h ago"),
        (9e5, "10 d ago"),
    ],
)
def test_ages_in_words(seconds, words):
    assert format_ago_s(seconds) == words


def test_who_has_just_taken_a_group_is_not_said_to_have_given_it():
    nodes = {"gw1": facts("gw1"), "gw2": facts("gw2", active=True), "wit": facts("wit")}
    for name, node in nodes.items():
        assert node.leased is not None
        groups = [structs.replace(group, holder_id=2) for group in node.leased.groups]
        nodes[name] = replace(node, leased=structs.replace(node.leased, groups=groups))
    text = shown(document(nodes))  # The history still ends with gw1, three hours ago.
    rows = {line.split()[0]: line for line in text.splitlines() if line}
    assert rows["gw1"].endswith("  had main")
    assert rows["gw2"].endswith("  took main")


def test_a_holder_that_was_elected_again_is_not_said_to_have_taken_its_group():
    result = document(healthy())
    for move in result["moves"]:
        move["from"] = move["to"]
    assert "  new lease for main 3 h ago\n" in shown(result)


def test_whom_nobody_hears_is_neither_fit_nor_synced():
    result = document(healthy())
    for row in result["peers"]:
        row["alive"] = row["alive"] and "gw2" not in (row["node"], row["peer"])
    assert "gw2 BACKUP NO NO " in " ".join(shown(result).split())
    assert "gw1 ACTIVE yes yes " in " ".join(shown(result).split())


def test_a_node_that_answers_nobody_is_not_shown_from_what_others_remember():
    gw1 = build_tables(CONFIG, replace(facts("gw1", active=True), heard=[report("gw2")]))
    text = shown(merge("lab", [gw1, unknown_tables("gw2", "nothing answers")]))
    assert "gw2 silent for 1 s - - - - " in " ".join(text.split())

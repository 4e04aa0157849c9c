"""Test the status rows built from a node's facts, and the problems derived from them.

The keys of the rows are a public contract.
"""

import json

import pytest
from msgspec import structs
from msgspec.structs import replace

from cluster.raft.state import encode
from hafw.base.conditions import fitness, hafwd, status
from hafw.base.conditions.hafwd import ACCOUNTING_NOTE
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import (
    DampedStatus,
    LeasedStatus,
    LinkStatus,
    PeerStatus,
    PolicyFacts,
    SyncPassStatus,
)
from hafw.cli.status import _loop, _pretty, _replication, _survival
from hafw.status.document import COLUMNS, merge
from hafw.status.facts import DaemonFacts, DeviceFacts, GateFacts
from hafw.status.overview import first_line
from hafw.status.rows import build_tables
from tests.support.node_facts import (
    ASSIGNMENT,
    CONFIG,
    EPOCH,
    NOW_NS,
    OPEN,
    SHUT,
    build_report,
    document,
    facts,
    healthy,
    leased,
    problems,
    raft,
    syncd,
)
from tests.support.status_faults import Cluster


def test_a_healthy_cluster_has_no_problem():
    result = document(healthy())
    assert result["problems"] == []
    assert result["healthy"] is True
    assert result["cluster"] == "lab"


def test_a_rotation_is_a_note_and_two_are_an_alarm():
    nodes = healthy()
    own = nodes["gw1"].syncd
    assert own is not None
    (gw2,) = own.peers
    beacon = structs.replace(gw2, name="gw2", seals_key=0, opens_keys={0: 7, 1: 9})
    both = structs.replace(own, opens_keys={0: 7, 1: 9}, peers=[beacon])
    nodes["gw1"] = replace(nodes["gw1"], syncd=both)
    (note,) = document(nodes)["notes"]
    assert note["source"] == "syncd"
    assert "under way, accepted here: decrypts with keys 0 (00000007) and 1" in note["note"]
    assert problems(nodes) == []
    other = structs.replace(both, opens_keys={0: 7, 1: 8})
    nodes["gw1"] = replace(nodes["gw1"], syncd=other)
    (problem,) = problems(nodes)
    assert "gw2 has another key 1 (00000009) than gw1 (00000008); hafwctl key" in problem
    silent = structs.replace(other, peers=[structs.replace(beacon, beacon_age_ms=3001.0)])
    nodes["gw1"] = replace(nodes["gw1"], syncd=silent)
    assert problems(nodes) == []


def test_the_weaker_promise_of_two_nodes_is_a_note():
    assert not [n for n in build_tables(CONFIG, facts("gw1"))["notes"] if n["source"] == "quorum"]
    told = facts("gw1")
    assert told.leased is not None
    alone = replace(told, leased=structs.replace(told.leased, two_node=True))
    [note] = [n for n in build_tables(CONFIG, alone)["notes"] if n["source"] == "quorum"]
    config = CONFIG.model_copy(update={"quorum": "two-node"})
    assert not [n for n in build_tables(config, told)["notes"] if n["source"] == "quorum"]
    silent = build_tables(config, replace(told, leased=None))["notes"]
    assert [n["note"] for n in silent if n["source"] == "quorum"] == [note["note"]]
    assert note["note"].endswith(
        "if all links and segments between them are cut, both forward (split brain)"
    )


def test_a_node_asked_alone_says_that_its_peer_is_drained():
    members = tuple(
        structs.replace(m, state="draining") if m.name == "gw2" else m for m in ASSIGNMENT.members
    )
    agreed = encode(structs.replace(ASSIGNMENT, members=members))
    nodes = {
        name: replace(node, raft=structs.replace(raft(name), state=agreed))
        for name, node in healthy().items()
    }
    for asked in (["gw1"], ["gw2"], ["gw1", "gw2", "wit"]):
        told = merge("lab", [build_tables(CONFIG, nodes[name]) for name in asked])
        first = first_line(told)
        assert told["healthy"], asked
        assert first.endswith("; gw2 is drained"), asked
    assert _pretty(document(healthy()), verbose=False).startswith("cluster lab: healthy; ")


def test_every_row_has_exactly_the_declared_keys():
    result = document(healthy())
    verdicts = {"healthy", "verdict", "survives_any_loss", "lease_length"}
    assert set(result) == {"cluster", "problems", *verdicts, *COLUMNS}
    for table, columns in COLUMNS.items():
        if table in ("alarms", "balance", "damped", "notes"):
            continue
        assert result[table], table
        for row in result[table]:
            assert tuple(row) == columns, table
    json.dumps(result)


def test_alarm_rows_have_the_declared_keys():
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], conditions=[UNCLASSIFIED(text="the disk is full")])
    assert [tuple(row) for row in document(nodes)["alarms"]] == [COLUMNS["alarms"]]
    assert problems(nodes) == ["gw1: alarm of hafwd: the disk is full"]


def test_a_long_cause_of_several_problems_is_said_once_for_each_node():
    cause = "/sys/fs/bpf/hafw: this process has a mount namespace of its own; use `nsenter --net`"
    nodes = healthy()
    for name in ("gw1", "gw2"):
        nodes[name] = replace(
            nodes[name],
            conditions=[
                hafwd.METRICS_FAILED(error=cause),
                status.GATE_UNREADABLE(error=cause),
                *[UNCLASSIFIED(text="the disk is full")] * 2,
            ],
        )
    for name in ("gw1", "gw2"):
        assert [text for text in problems(nodes) if text.startswith(name)] == [
            f"{name}: alarm of hafwd: metrics: {cause}",
            f"{name}: alarm of hafwd: the gate cannot be read: as said above",
            f"{name}: alarm of hafwd: the disk is full",
            f"{name}: alarm of hafwd: the disk is full",
        ]
    assert sum(cause in row["alarm"] for row in document(nodes)["alarms"]) == 4


def test_the_loop_and_its_worst_are_rows():
    result = document({"gw1": facts("gw1", active=True)})
    assert result["loop"] == [
        {"node": "gw1", "late_up_to_ms": 0.002, "count": 7},
        {"node": "gw1", "late_up_to_ms": 0.008, "count": 2},
    ]
    [lease] = result["lease"]
    assert (lease["loop_worst_ms"], lease["loop_worst_age_s"]) == (9.5, 60.0)
    shown = _loop([*result["loop"], {"node": "gw2", "late_up_to_ms": 16.384, "count": 1}])
    assert shown == [
        {"node": "gw1", "2 us": 7, "8 us": 2, "16 ms": 0},
        {"node": "gw2", "2 us": 0, "8 us": 0, "16 ms": 1},
    ]


def test_survival_is_shown_as_the_active_node_sees_it():
    result = document(healthy())
    assert {row["says"] for row in _survival(result, False)} == {"gw1"}
    assert {row["says"] for row in _survival(result, True)} == {"gw1", "gw2", "wit"}
    nobody = document({"gw2": facts("gw2"), "wit": facts("wit")})
    assert {row["says"] for row in _survival(nobody, False)} == {"gw2", "wit"}


def test_group_rows_show_both_words_kernel_and_leased():
    row = document(healthy())["groups"][0]
    assert row["node"] == "gw1"
    assert (row["role"], row["holder"], row["epoch"]) == ("ACTIVE", "gw1", "3.17.1")
    assert (row["gate"], row["announce_left_ms"], row["accept_left_ms"]) == ("open", 80.0, 80.0)
    assert (row["dropped_in"], row["dropped_out"], row["handed_over"]) == (4, 5, 6)
    assert row["epoch_number"] == EPOCH
    backup, witness = document(healthy())["groups"][1:]
    assert (backup["role"], backup["gate"], backup["announce_left_ms"]) == ("BACKUP", "shut", 0.0)
    assert (witness["role"], witness["gate"]) == ("-", None)


def test_nothing_of_a_silent_leased_is_shown_but_the_gate_is():
    nodes = healthy()
    nodes["gw1"] = replace(
        nodes["gw1"],
        leased=None,
        daemons=[
            DaemonFacts("hafwd", "up", 1, 100.0),
            DaemonFacts("leased", "silent", 2, 99.0, 0, "the process is stopped"),
            DaemonFacts("syncd", "up", 3, 98.0, 1),
        ],
    )
    row = document(nodes)["groups"][0]
    assert [row[key] for key in ("role", "holder", "epoch", "lease_left_ms")] == [None] * 4
    assert row["gate"] == "open"
    assert problems(nodes) == [
        "gw1: hafw-leased is silent: the process is stopped",
        "main: the gate of gw1 is open, but its hafw-leased does not answer",
    ]


def test_accept_alone_is_not_active():
    nodes = healthy()
    gate = GateFacts(0, NOW_NS + 50_000_000, 0, 0)
    nodes["gw1"] = replace(nodes["gw1"], gates={1: gate}, leased=leased("gw1", holder="-"))
    nodes["gw2"] = replace(nodes["gw2"], leased=leased("gw2", holder="-"))
    nodes["wit"] = replace(nodes["wit"], leased=leased("wit", holder="-"))
    assert document(nodes)["groups"][0]["gate"] == "accept only"
    assert problems(nodes) == ["main: no node is ACTIVE, so its VIPs do not answer"]


def test_a_holder_that_is_handing_over_is_no_outage():
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], gates={1: GateFacts(0, NOW_NS + 50_000_000, 0, 0)})
    assert problems(nodes) == []


def test_two_open_gates_are_the_first_thing_to_say():
    nodes = healthy()
    nodes["gw2"] = replace(
        nodes["gw2"], gates={1: OPEN}, leased=leased("gw2", active=True, holder="gw2")
    )
    found = problems(nodes)
    assert found[0] == "main: SPLIT BRAIN: gw1 and gw2 are ACTIVE, with open gates"
    assert "main: nodes disagree about the holder: gw1 says gw1, gw2 says gw2, wit says gw1" in (
        found
    )


def test_a_belief_that_the_kernel_does_not_share_is_a_problem():
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], gates={1: SHUT})
    assert problems(nodes) == [
        "main: no node is ACTIVE, so its VIPs do not answer",
        "main: hafw-leased on gw1 reports ACTIVE, but its gate is shut",
    ]


def test_one_node_alone_may_name_a_holder_elsewhere():
    assert problems({"gw2": facts("gw2")}) == []


def test_one_node_alone_that_knows_no_holder_is_not_healthy():
    nodes = {"gw2": replace(facts("gw2"), leased=leased("gw2", holder="-"))}
    assert problems(nodes) == ["main: no node is ACTIVE, so its VIPs do not answer"]


def test_an_unreadable_gate_is_not_taken_for_a_shut_one():
    nodes = {"gw1": replace(facts("gw1"), gates=None, leased=None)}
    assert document(nodes)["groups"][0]["gate"] is None
    assert problems(nodes) == [
        "main: not known who is ACTIVE: the gates cannot be read, and hafw-leased does not answer"
    ]


@pytest.mark.parametrize(
    ("device", "text"),
    [
        ((False, False, False), "virtual MAC interface hv1-lan is missing"),
        (
            (True, True, False),
            "virtual MAC interface hv1-lan is up WITHOUT the gate: it counts as",
        ),
        ((True, False, False), "virtual MAC interface hv1-lan has no gate"),
        ((True, False, True), "virtual MAC interface hv1-lan is down"),
    ],
)
def test_devices(device, text):
    nodes = healthy()
    row = DeviceFacts("main", "lan", "hv1-lan", *device)
    nodes["gw2"] = replace(nodes["gw2"], devices=[row])
    assert len(problems(nodes)) == 1
    assert problems(nodes)[0].startswith(f"gw2: {text}")


def test_devices_that_cannot_be_seen_are_no_problem_by_themselves():
    nodes = healthy()
    row = DeviceFacts("main", "lan", "hv1-lan", None, None, None)
    nodes["gw2"] = replace(nodes["gw2"], devices=[row])
    assert problems(nodes) == []


def test_a_dead_peer_is_said_once_and_a_dead_link_by_name():
    nodes = healthy()
    status = leased("gw1", active=True)
    gw2, wit = status.peers
    dead = [LinkStatus(link.name, False, 900.0, link.received) for link in gw2.links]
    changed = [
        PeerStatus(2, False, True, 900.0, 2, {}, {}, None, dead),
        PeerStatus(9, True, True, 3.0, 2, {}, {}, 0.4, [dead[0], wit.links[1]]),
    ]
    fields = {name: getattr(status, name) for name in status.__struct_fields__}
    nodes["gw1"] = replace(nodes["gw1"], leased=LeasedStatus(**{**fields, "peers": changed}))
    assert problems(nodes) == [
        "gw1: gw2 is unreachable: no heartbeat on any link",
        "gw1: no heartbeat from wit on link sync0",
    ]


def test_a_link_that_comes_and_goes_is_said_once_for_all_peers_behind_it():
    status = leased("gw1", active=True)
    flapping = [
        structs.replace(peer, links=[structs.replace(peer.links[0], returns=12), peer.links[1]])
        for peer in status.peers
    ]
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], leased=structs.replace(status, peers=flapping))
    assert problems(nodes) == ["gw1: link sync0 flapped 12 times in the last 5 minutes"]
    assert document(nodes)["problems"][0]["severity"] == "look"
    both = [structs.replace(at, returns=4 + n) for n, at in enumerate(status.peers[0].links)]
    flapping[0] = structs.replace(flapping[0], links=both)
    nodes["gw1"] = replace(nodes["gw1"], leased=structs.replace(status, peers=flapping))
    assert problems(nodes) == ["gw1: links sync0 and lan flapped 12 times in the last 5 minutes"]


def test_what_keeps_a_node_from_forwarding_is_said_once():
    reason = fitness.ROUTE_MISSING(network="192.0.2.0/24", interface="lan0")
    nodes, why = Cluster().unfit("gw2", reason).nodes, str(reason)
    text, command = why.split(": ")
    assert problems(nodes) == [f"gw2: cannot forward: {text}"]
    assert document(nodes)["problems"][0]["do"] == f"on gw2: {command}"
    assert [row["alarm"] for row in document(nodes)["alarms"]] == [why]
    report = build_report(CONFIG, nodes["gw2"])
    assert [said.problem for said in report.problems] == [f"cannot forward: {text}"]


def test_adoption_shows_its_progress():
    said = syncd("gw1", active=True)
    own = SyncPassStatus("take", True, 1200, 5000, 1100, 19_999.6)
    group = structs.replace(said.groups[0], own_pass=own)
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], syncd=structs.replace(said, groups=[group]))
    row = build_tables(CONFIG, nodes["gw1"])["sync"][0]
    assert {key: value for key, value in row.items() if key.startswith("pass")} == {
        "pass": "take", "pass_running": True, "pass_done": 1200, "pass_total": 5000,
        "pass_adopted": 1100, "pass_per_s": 20_000,
    }  # fmt: skip
    assert _replication(row)["pass"] == "take at 1200 of 5000, 20000/s"
    backup = build_tables(CONFIG, nodes["gw2"])["sync"][0]
    assert (backup["pass"], backup["pass_total"]) == (None, None)
    assert _replication(backup)["pass"] == "-"


def test_unsynced_says_why():
    nodes = healthy()
    nodes["gw2"] = replace(nodes["gw2"], syncd=syncd("gw2", synced=False))
    assert problems(nodes) == ["gw2: not synced for group main: snapshot"]


@pytest.mark.parametrize(
    ("policy", "text"),
    [
        (PolicyFacts("failed", error="line 3"), "no policy is in force: line 3"),
        (
            PolicyFacts("kept", "c0ffee" * 8, 7, error="line 3", cluster_generation=2),
            "the new policy failed, revision 2 is kept: line 3",
        ),
        (
            PolicyFacts("kept", "c0ffee" * 8, 7, file="/etc/hafw/policy.yaml", error="line 3"),
            "the new policy failed, what was loaded from /etc/hafw/policy.yaml is kept: line 3",
        ),
        (PolicyFacts("gone"), "the policy's tables are gone from the kernel"),
    ],
)
def test_policy_states(policy, text):
    nodes = healthy()
    nodes["gw2"] = replace(nodes["gw2"], policy=policy)
    assert problems(nodes) == [f"gw2: {text}"]


def test_different_policies_are_a_problem():
    nodes = healthy()
    nodes["gw2"] = replace(nodes["gw2"], policy=PolicyFacts("in force", "bad" * 16, 3))
    assert problems(nodes) == [
        "policy: the nodes have different policies loaded: gw1 c0ffeec0ffee, gw2 badbadbadbad"
    ]
    # Either gateway may have the wrong policy.
    assert (
        "gw2, where policy.yaml is right: hafwctl config apply"
        in document(nodes)["problems"][0]["do"]
    )


def test_replication_switched_off_is_a_problem():
    nodes = healthy()
    off = DaemonFacts("syncd", "off", reason="sync.enabled is false")
    nodes["gw2"] = replace(nodes["gw2"], daemons=[*nodes["gw2"].daemons[:2], off], syncd=None)
    assert problems(nodes) == ["gw2: hafw-syncd is off: sync.enabled is false"]
    assert document(nodes)["nodes"][1]["up"] is True


def test_a_note_is_shown_and_no_problem():
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], conditions=[ACCOUNTING_NOTE(text="a chain of others")])
    result = document(nodes)
    assert result["notes"] == [
        {
            "node": "gw1",
            "source": "hafwd",
            "note": "accounting: a chain of others",
            "code": "accounting_note",
            "fields": {"text": "a chain of others"},
        }
    ]
    assert set(result["notes"][0]) == set(COLUMNS["notes"])
    assert result["healthy"]


def test_who_is_damped_is_a_row_with_what_is_missing():
    at = DampedStatus(1, 2, 4, "silent", 90.5, [9])
    flapped = structs.replace(leased("gw1", active=True), damped=[at])
    [row] = build_tables(CONFIG, replace(facts("gw1", active=True), leased=flapped))["damped"]
    assert tuple(row) == COLUMNS["damped"]
    assert row == {
        "node": "gw1", "group": "main", "damped": "gw2", "losses": 4, "why": "silent",
        "quiet_left_s": 90.5, "told_by": ["wit"],
    }  # fmt: skip

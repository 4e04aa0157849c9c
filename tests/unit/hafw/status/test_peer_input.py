"""Test that input from a peer or hafw-raftd cannot crash hafwd or inject text or commands.

Root must get only printable text and known commands.
"""

import asyncio
import base64
import json
import math
import random
from datetime import UTC, datetime
from functools import reduce
from operator import getitem

import msgspec
import pytest
from msgspec.structs import replace

from cluster.leased.placement_file import placement_of
from cluster.membership.voters import VoterPlanner
from cluster.raft.state import DampedNode, MoveRecord, decode_state, encode
from hafw.base.conditions import comparison, fitness, keys
from hafw.base.conditions import status as kinds
from hafw.base.conditions.hafwd import CHAIN_DROPS_HEARTBEATS
from hafw.base.ipc.messages import MoveReply, decode_leased, encode_raft
from hafw.base.ipc.messages import encode as encode_message
from hafw.cli.live.screen import TopData, TopSettings, screen
from hafw.cli.status import _render_status
from hafw.config.load import load_cluster
from hafw.features.membership.components import RaftRelay, unrecorded_takeovers
from hafw.features.membership.mover import MovePlanner, PlannedMove
from hafw.features.metrics.catalogue import exposition, metric_tables, samples_of
from hafw.features.tunnels.endpoints import from_holder
from hafw.kernel.nft.blocking_chains import BlockingChain
from hafw.runtime.clients.client import _Question
from hafw.runtime.clients.raft_answers import accept_answer
from hafw.status.causes import find_causes
from hafw.status.condition_rows import problem_row
from hafw.status.document import merge
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.overview import render_overview
from hafw.status.peer_report import accept_report
from hafw.status.raft_rows import group_rows, history_rows, member_rows
from hafw.status.report import (
    BalanceReport,
    GroupReport,
    NodeReport,
    OwnerReport,
    PeerEndpoint,
    PolicyReport,
    ProblemReport,
    RouteReport,
    TrafficReport,
    encode_report,
)
from hafw.status.rows import build_tables
from hafw.status.watch_events import Watcher
from hafw.tools.doctor.status_findings import findings_from_status
from tests.support.checks import with_providers
from tests.support.node_facts import ASSIGNMENT, IDS, ROOT, facts, leased, raft

KEY = base64.b64encode(bytes(range(32))).decode()
PEER = PeerEndpoint("vpn", KEY, "198.51.100.10:51820", live=True)
SIZE = "net.netfilter.nf_conntrack_max"
ROUTES = [
    "10.9.0.0/16 by an IPv4 router table 7",
    "default via 192.0.2.9",
    "2001:db8:7::/48 via 2001:db8::1, fe80::1 table 7",
    "10.9.0.0/16 dev lan",
    "blackhole 10.8.0.0/16",
    "rule not from its own address on wan to 10.0.0.0/8 fwmark 0x1/0xff iif lan lookup 7",
    "rule from all IPv6 lookup 7",
]
DRILL = {
    "at": "2030-01-01T00:00:00+00:00",
    "what": "a",
    "state": "passed",
    "why": "",
    "report": "",
}


def reported(condition, scope="gw2"):
    return ProblemReport(**problem_row(scope, condition))


NO_CARRIER = fitness.NO_CARRIER(segment="lan", interface="lan0")
PROBLEMS = [
    NO_CARRIER,
    kinds.DAEMON_STOPPED(program="hafw-syncd", daemon="syncd", pid=7),
    kinds.LINK_UNREACHABLE(peer="gw1", link="sync0"),
    keys.OTHER_KEYS(peer="wit", witness=True, daemon="leased"),
    CHAIN_DROPS_HEARTBEATS(chain="ip a b", ports=[7410], isolated=True),
]
REPORT = NodeReport(
    "gw2", "gateway", "0.1.0",
    groups=[GroupReport("main", "BACKUP", False, "behind", 2)],
    unfit=[str(NO_CARRIER)], unfit_conditions=[NO_CARRIER],
    policy=PolicyReport("in force", "ab", "cd", 3),
    routes=RouteReport("ab", len(ROUTES), ROUTES),
    defaults={4: True}, sizes={SIZE: 65536}, macs={"lan": "02:00:00:00:00:02"},
    problems=[*map(reported, PROBLEMS)],
    problem_count=len(PROBLEMS),
    endpoints=[PEER, PeerEndpoint("vpn", KEY, "[fe80::1%wan0]:1")],
    drills=[DRILL],
    balance={"main": BalanceReport(1, {"gw1": OwnerReport(0.5, 3, 4, 0.1, ["sync0"], "no")})},
    traffic=TrafficReport(1.0, 2, 3, 4),
)  # fmt: skip
HOST = HostFacts("0.1.0", "a", "a", (), {4: True}, {SIZE: 1}, {"lan": "02:00:00:00:00:01"})

MARK = "foreign"
"""A marker in each text below that must not become part of a command."""
TEXTS = [
    "", "gw1", "wit", "ACTIVE", "x" * 5000, "a\nb", "\x1b[2J\x9b\u202e\x00",
    "0001-01-01T00:00+23:00",
    "2030-01-01T00:00", f"echo {MARK}", f"on gw2: echo {MARK}", f"on gw2: hafwctl status; {MARK}",
    f"on gw2: nft 'add chain inet hafw_policy {MARK} {{ policy accept; }}'",
    f"10.0.0.0/8 via $({MARK})", f"rule from all; {MARK}", f"default via {MARK}",
    f"node gw2, link sync0: $({MARK}) is down", f"hears no other node: {MARK}",
    f"node gw2, link sync0: sync0 does not have the address 1; {MARK}",
    f"no heartbeat from `{MARK}` on link sync0",
    f"gateway `{MARK}` has other keys than the other nodes",
]  # fmt: skip
VALUES = {
    str: TEXTS,
    int: [-1, 0, 5, -(1 << 63), (1 << 64) - 1],
    float: [math.nan, math.inf, -math.inf, 1e308, -1e308, 5e-324, 0.0],
}


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    file = tmp_path_factory.mktemp("peers") / "cluster.yaml"
    lab = (ROOT / "hafw/lab/cluster.yaml").read_text()
    tunnel = "devices: {vpn: {device: wg0, group: main}}"
    file.write_text(f"{lab}    balance: syn-owner\n{tunnel}\n")
    return load_cluster(file)


def accepted(config, report, sender="gw2"):
    return accept_report(config, IDS[sender], encode_report(report))


def test_what_a_gateway_really_reports_is_accepted_unchanged(config):
    assert accepted(config, REPORT) == REPORT


def test_a_report_must_have_the_name_and_role_of_its_sender(config):
    assert accepted(config, REPORT, "wit") is None
    assert accepted(config, replace(REPORT, node="wit"), "wit") is None
    assert accepted(config, replace(REPORT, node="gw7")) is None
    witness = accepted(config, replace(REPORT, node="wit", role="witness"), "wit")
    assert (witness.endpoints, witness.groups, witness.policy) == ([], [], None)


@pytest.mark.parametrize(
    "wrong",
    [
        {"endpoint": f"198.51.100.10:1\n[Peer]\nPublicKey = {KEY}"},
        *({"dialled": text} for text in ("host.example", "198.51.100.254:1", "2001:db8:2::fe")),
        *({"endpoint": text} for text in ("host.example:1", "198.51.100.10", "198.51.100.10:0")),
        *({"endpoint": text} for text in ("198.51.100.10:65536", "1.2.3:4", "::1:5", "[:::]:5")),
        {"key": f"{KEY}\n"},
        {"key": "remove"},
        {"device": "other"},
    ],
)
def test_an_endpoint_is_an_address_and_a_port_of_a_key(config, wrong):
    report = replace(REPORT, endpoints=[replace(PEER, **wrong), PEER])
    assert accepted(config, report).endpoints == [PEER]


def test_a_peer_may_have_dialled_a_provider():
    config = with_providers(devices={PEER.device: {"device": "wg0", "group": "main"}})
    known, unknown = (replace(PEER, dialled=name) for name in ("dsl", "fibre"))
    assert accepted(config, replace(REPORT, endpoints=[known, unknown])).endpoints == [known]


@pytest.mark.parametrize(("holder", "taken"), [("gw2", [PEER]), ("gw1", []), (None, [])])
def test_endpoints_come_from_the_holder_alone(config, holder, taken):
    assert from_holder(config, {1: IDS.get(holder, 0)}, "gw2", [PEER]) == taken


@pytest.mark.parametrize(
    "reason",
    [
        fitness.NO_CARRIER(segment="lan", interface="lan0.7"),
        fitness.ADDRESS_MISSING(
            segment="lan", interface="lan0", address="2001:db8::2/64", family=6
        ),
        fitness.DEFAULT_ROUTE_MISSING(ipv6=False, router="192.0.2.9"),
        BlockingChain("ip", "filter", "FORWARD", (4,)).condition,
        BlockingChain("inet", "mine", "forward", (4, 6)).condition,
    ],
)
def test_severity_and_remedy_of_a_peers_problem_come_from_the_local_catalogue(config, reason):
    sent = replace(reported(reason), scope="gw1", severity="look", do="on gw1: reboot")
    assert accepted(config, replace(REPORT, problems=[sent])).problems == [reported(reason)]


@pytest.mark.parametrize(
    ("sent", "code", "severity"),
    [
        (ProblemReport("gw2", "of an older release", "look", "reboot"), "unclassified", "look"),
        (
            ProblemReport("gw2", "of a later one", "odd", "reboot", "new"),
            "unclassified",
            "failure",
        ),
        (reported(comparison.SPLIT_BRAIN(peers=["gw1"], peer="gw1")), "unclassified", "failure"),
        (reported(kinds.POLICY_MISSING(file="/a", error="")), "policy_missing", "failure"),
    ],
)
def test_without_a_safe_remedy_the_operator_is_sent_to_the_peer(config, sent, code, severity):
    [shown] = accepted(config, replace(REPORT, problems=[sent])).problems
    assert (shown.problem, shown.code, shown.severity) == (sent.problem, code, severity)
    assert shown.do == "on gw2: hafwctl status"


def test_the_reason_of_another_nodes_lease_daemon_is_printable():
    question = _Question("hafw-leased", ROOT, b"", decode_leased, MoveReply)
    assert question.decode(encode_message(MoveReply(False, False, 1, "a\x1b\nb"))).reason == "a  b"


def test_a_state_that_needs_no_correction_keeps_its_bytes_and_garbage_is_refused():
    assert accept_answer(encode_raft(raft("gw1"))) == raft("gw1")
    with pytest.raises(ValueError, match="not a state"):
        accept_answer(encode_raft(replace(raft("gw1"), state=b"\xc1")))


# ---- drawn input --------------------------------------------------------------------------------


def places(tree, path=()):
    if isinstance(tree, dict | list):
        for key in tree if isinstance(tree, dict) else range(len(tree)):
            yield (*path, key)
            yield from places(tree[key], (*path, key))


def damaged(packed, rng):
    """Replace, remove or rename a few parts. Most keep their type, so that decoding succeeds."""
    tree = msgspec.msgpack.decode(packed)
    for _ in range(rng.randint(1, 4)):
        *path, key = rng.choice(list(places(tree)))
        parent, dice = reduce(getitem, path, tree), rng.random()
        if dice < 0.08:
            del parent[key]
        elif dice < 0.12:
            parent[key] = rng.choice([None, [], {}, 7, "x"])
        elif dice < 0.2 and isinstance(parent, dict):
            parent[rng.choice(TEXTS)] = parent.pop(key)
        elif type(parent[key]) in VALUES:
            parent[key] = rng.choice(VALUES[type(parent[key])])
    return msgspec.msgpack.encode(tree)


def show_everywhere(config, node, seen):
    """Feed the facts to status, metrics, doctor, watch and top."""
    tables = build_tables(config, node)
    document = merge("lab", [tables])
    json.dumps(document, allow_nan=False)
    findings = [finding for _, finding in findings_from_status(document, ())]
    seen.update(document)
    Watcher().update(document, None)
    texts = [
        render_overview(document, width=100, now=datetime.now(UTC)),
        _render_status(document, "tsv", verbose=True).replace("\t", " "),
        exposition("lab", "gw1", samples_of(metric_tables(tables))),
        *(finding.problem for finding in findings),
        *(text for text, _ in screen(seen, TopSettings("c"), 100, 30)),
    ]
    assert all(line.isprintable() for text in texts for line in text.split("\n"))
    commands = [row["do"] for row in find_causes(document["problems"])]
    commands += [command for finding in findings for command in finding.commands]
    assert MARK not in " ".join(commands)


@pytest.mark.system
@pytest.mark.parametrize("seed", range(4))
def test_no_report_breaks_what_shows_it(config, seed):
    rng, seen, count = random.Random(seed), TopData(dict.fromkeys(IDS, "gateway"), {}), 0
    node = replace(facts("gw1", active=True), host=HOST)
    for _ in range(150):
        if report := accept_report(config, IDS["gw2"], damaged(encode_report(REPORT), rng)):
            count += 1
            show_everywhere(config, replace(node, heard=[PeerReportFacts(report, 1.0)]), seen)
    assert count > 75


@pytest.mark.parametrize("text", TEXTS, ids=range(len(TEXTS)))
def test_no_text_becomes_a_command(config, text):
    problems = [ProblemReport("gw2", text, "failure", text), ProblemReport(text, "a")]
    problems += [
        replace(reported(condition), fields=condition.fields | {name: text})
        for condition in (*PROBLEMS, kinds.POLICY_MISSING(file="a", error="b"))
        for name in condition.fields
        if len(text) < 100
    ]
    report = replace(REPORT, problems=problems, routes=RouteReport("b", 1, [text]))
    status = accept_answer(encode_raft(replace(raft("gw1"), alarms=[text])))
    heard = [PeerReportFacts(accepted(config, report), 1.0)]
    node = replace(facts("gw1", active=True), host=HOST, raft=status, heard=heard)
    show_everywhere(config, node, TopData(dict.fromkeys(IDS, "gateway"), {}))


@pytest.mark.parametrize("seed", range(2))
def test_no_answer_of_raftd_breaks_what_shows_it(config, seed):
    rng, seen, count = random.Random(seed), TopData(dict.fromkeys(IDS, "gateway"), {}), 0
    state = replace(
        ASSIGNMENT,
        history=(MoveRecord("main", 1, 1, 2, 1.0, "a"), MoveRecord("main", 2, 2, 1, 2.0, "b")),
        damped=(DampedNode("main", 2, 1, 3.0, "c"),),
    )
    for _ in range(150):
        packet = encode_raft(replace(raft("gw1"), state=damaged(encode(state), rng)))
        try:
            status = accept_answer(damaged(packet, rng) if rng.random() < 0.3 else packet)
        except ValueError:
            continue
        count += 1
        show_everywhere(config, replace(facts("gw1", active=True), raft=status), seen)
        agreed, lease = decode_state(status.state), leased("gw1", active=True)
        placement_of(agreed)
        MovePlanner(config, "gw1").observe(lease, agreed, now=0.0)
        VoterPlanner().observe(lease, agreed, leads=True, now=0.0)
        unrecorded_takeovers(config, lease, status)
        rows = [*history_rows(config, agreed), *member_rows(status, lease), *group_rows(agreed)]
        assert all(str(value).isprintable() for row in rows for value in row.values())
    assert count > 30


def test_a_move_to_a_name_that_only_the_state_has_is_refused(config):
    relay = RaftRelay(config, "gw1", None, None, None)
    asyncio.run(relay._move(PlannedMove("main", "other", "drained"), ASSIGNMENT))
    assert "main" in relay.mover.stuck

"""Status replies of the daemons in a healthy cluster, and the status that hafwd builds from
them.
"""

from pathlib import Path

from msgspec import structs

from cluster.raft.state import (
    ClusterMember,
    Configure,
    FoundingVoters,
    GroupSettings,
    MoveRecord,
    State,
    encode,
)
from cluster.raft.state_machine import apply
from hafw.base.conditions.model import Need
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import (
    DurationStats,
    GroupLeaseStatus,
    LeasedStatus,
    LinkStatus,
    LoopDelay,
    PeerStatus,
    PolicyFacts,
    RaftPeer,
    RaftStatus,
    SyncdStatus,
    SyncGroupStatus,
    SyncPeerStatus,
    VoterSetStatus,
)
from hafw.base.needs import NeedEvidence
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.status.document import merge
from hafw.status.facts import (
    DaemonFacts,
    DeviceFacts,
    GateFacts,
    NodeFacts,
)
from hafw.status.report import NodeReport
from hafw.status.rows import assess_node, build_tables

ROOT = Path(__file__).resolve().parents[2]
CONFIG = load_cluster(ROOT / "hafw/lab/cluster.yaml")
NOW_NS = 1_000_000_000_000
EPOCH = make_epoch(3, 17, 1)
IDS = {"gw1": 1, "gw2": 2, "wit": 9}
OPEN = GateFacts(NOW_NS + 80_000_000, NOW_NS + 80_000_000, 4, 5, 6)
SPREAD = DurationStats(0.1, 0.2, 0.3, 0.4, 5)
SHUT = GateFacts(NOW_NS - 1, NOW_NS - 1, 40, 50)


def leased(node, *, active=False, holder="gw1"):
    peers = [
        PeerStatus(
            node_id=IDS[peer], alive=True, proven=True, age_ms=3.25, era=2, synced={1: True},
            reasons={}, rtt_ms=0.4,
            links=[LinkStatus("sync0", True, 3.0, 7, SPREAD), LinkStatus("lan", True, 3.0, 7)],
            round_trip=SPREAD, votes=True, able=peer != "wit",
        )
        for peer in IDS if peer != node
    ]  # fmt: skip
    group = GroupLeaseStatus(
        group=1, active=active, epoch=EPOCH, holder_id=IDS.get(holder, 0), lease_left_ms=80.0,
        announce_deadline_ns=0, accept_deadline_ns=0, dropped_in=0, dropped_out=0, moves=2,
        renewals=99,
    )  # fmt: skip
    return LeasedStatus(
        node_id=IDS[node], pid=5, session=1, era=3, now_ns=NOW_NS, may_vote=True,
        votes_from_ns=0, voters_id=1, voters_hash="ab" * 8, realtime=True, groups=[group],
        peers=peers, loop_delay=LoopDelay(0.01, 0.2, 1.5, [0, 7, 0, 2], 9.5, 60.0),
        counters={"refused": 3}, alarms=[],
    )  # fmt: skip


def syncd(node, *, active=False, synced=True):
    peer = "gw2" if node == "gw1" else "gw1"
    return SyncdStatus(
        node_id=IDS[node], pid=6, session=2, seq=8, codec="native",
        groups=[SyncGroupStatus(1, active, EPOCH, 1, synced, "" if synced else "snapshot", 7, 8,
                                1, 0)],
        peers=[SyncPeerStatus(IDS[peer], 4, True, 10, 12, 2, 5.0, 0.5, 1.5)],
        counters={"deltas_sent": 12}, alarms=[],
    )  # fmt: skip


ORDER = ("gw1", "gw2")
ASSIGNMENT = State(
    members=tuple(
        ClusterMember(
            name, id_, "gateway" if name in ORDER else "witness", {"sync0": "203.0.113.1"}
        )
        for name, id_ in IDS.items()
    ),
    voters=FoundingVoters(1, (1, 2, 9), "ab" * 8),
    groups=(GroupSettings("main", 1, ORDER),),
    history=(MoveRecord("main", EPOCH, 2, 1, 0.0, "gw2 is silent on every link and segment"),),
)


def raft(node):
    return RaftStatus(
        node_id=IDS[node], pid=7, uid=65534, role="leader" if node == "gw2" else "follower",
        leader_id=2, term=3, commit=9, applied=9, entries=9, quorum=True, read_only=False,
        recovering="", peers=[RaftPeer(IDS[p], True, 12.0) for p in IDS if p != node],
        state=encode(ASSIGNMENT), digest="c0ffee", counters={"copies": 4}, alarms=[],
    )  # fmt: skip


def facts(node, *, active=False):
    gateway = node != "wit"
    daemons = [DaemonFacts("hafwd", "up", 1, 100.0), DaemonFacts("leased", "up", 2, 99.0, 0)]
    if gateway:
        daemons.append(DaemonFacts("syncd", "up", 3, 98.0, 1))
    daemons.append(DaemonFacts("raftd", "up", 4, 97.0, 0))
    return NodeFacts(
        node=node,
        now_ns=NOW_NS,
        assembled_by="hafwd",
        daemons=daemons,
        leased=leased(node, active=active),
        syncd=syncd(node, active=active) if gateway else None,
        raft=raft(node),
        gates={1: OPEN if active else SHUT} if gateway else None,
        devices=[DeviceFacts("main", "lan", "hv1-lan", True, True, True)] if gateway else [],
        policy=PolicyFacts("in force", "c0ffee" * 8, 2, 31, "p.yaml", "now") if gateway else None,
        counters={"api_answered": 1} if gateway else {},
        evidence=[NeedEvidence(Need.ROUTER, segment="lan")] if gateway else [],
    )


def healthy():
    return {"gw1": facts("gw1", active=True), "gw2": facts("gw2"), "wit": facts("wit")}


def document(nodes):
    return merge("lab", [build_tables(CONFIG, node) for node in nodes.values()])


def problems(nodes):
    return [f"{p['scope']}: {p['problem']}" for p in document(nodes)["problems"]]


FOUNDED = apply(State(), Configure(ASSIGNMENT.members, ASSIGNMENT.groups, ASSIGNMENT.voters))[0]


def acting(*members, silent=(), number=4):
    """Return the status of leased on gw1 with these voters in force. Other peers do not vote."""
    status = leased("gw1", active=True)
    peers = [
        structs.replace(
            p, alive=p.node_id not in silent, votes=p.node_id in members, voters_id=number
        )
        for p in status.peers
    ]
    voters = VoterSetStatus(number, list(members), list(members))
    return structs.replace(status, peers=peers, voters=voters, may_vote=1 in members)


def agreed(state, *commands):
    """Return the state after applying Raft commands, and assert that none is refused."""
    for command in commands:
        state, refusal = apply(state, command)
        assert refusal == ""
    return state


def build_report(config: ClusterConfig, facts: NodeFacts) -> NodeReport:
    """Build the report that the node sends to its peers."""
    return assess_node(config, facts)[0]

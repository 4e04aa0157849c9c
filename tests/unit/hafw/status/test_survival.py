"""Test the prediction of whether the cluster would survive losing one node, link or segment."""

from msgspec import structs

from hafw.base.conditions.fitness import NO_CARRIER
from hafw.base.conditions.leased import SOLE_VOTER, TWO_NODE_FALLBACK
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.conditions.status import LINK_UNREACHABLE
from hafw.base.conditions.syncd import VIP_CONFLICT
from hafw.base.ipc.messages import LinkStatus, PolicyFacts
from hafw.status.evidence import Evidence
from hafw.status.survival import survival_rows
from tests.support.node_facts import CONFIG, leased
from tests.support.status_faults import Cluster

PATHS = {"gw2": ("sync0", "sync1", "lan", "wan"), "gw1": ("sync0", "sync1", "lan", "wan"),
         "wit": ("sync0", "sync1")}  # fmt: skip
NAMES = {1: "gw1", 2: "gw2", 9: "wit"}


def view(node, changes=None, *, holder="gw1"):
    """Return the hafw-leased status of `node`, with all peers healthy except those in
    `changes`.
    """
    told = leased(node, active=node == holder, holder=holder)
    peers = [(changes or {}).get(NAMES[peer.node_id], healthy(peer)) for peer in told.peers]
    groups = [structs.replace(group, synced=node != "wit") for group in told.groups]
    return structs.replace(told, peers=peers, groups=groups)


def healthy(peer):
    name = NAMES[peer.node_id]
    links = [LinkStatus(path, True, 3.0, 7) for path in PATHS[name]]
    gateway = name != "wit"
    return structs.replace(peer, votes=True, able=gateway, synced={1: gateway}, links=links)


def changed(node, name, **fields):
    [peer] = [peer for peer in leased(node).peers if NAMES[peer.node_id] == name]
    return {name: structs.replace(healthy(peer), **fields)}


def ask(node, told):
    return {
        f"{row['kind']} {row['losing']}": (bool(row["survives"]), str(row["why"]))
        for row in survival_rows(CONFIG, node, told)
    }


def test_a_healthy_cluster_survives_every_single_loss():
    told = ask("gw1", view("gw1"))
    assert told == {
        "node gw1": (True, "gw2 takes over"),
        "node gw2": (True, "gw1 stays ACTIVE"),
        "node wit": (True, "gw1 stays ACTIVE"),
        "link sync0": (True, "every peer is reachable over 1 or more other paths"),
        "link sync1": (True, "every peer is reachable over 1 or more other paths"),
        "segment lan": (True, "gw2 takes over"),
        "segment wan": (True, "gw2 takes over"),
    }
    assert all(survives for survives, _ in ask("gw2", view("gw2")).values())
    assert all(survives for survives, _ in ask("wit", view("wit")).values())
    assert set(ask("wit", view("wit"))) == set(told)


def test_without_the_witness_nothing_more_may_be_lost():
    told = ask("gw1", view("gw1", changed("gw1", "wit", alive=False)))
    assert told["node gw1"] == (False, "no quorum: only gw2 would be left of 3 voters")
    assert told["node gw2"] == (False, "no quorum: only gw1 would be left of 3 voters")
    assert told["node wit"] == (True, "gw1 stays ACTIVE")
    assert told["link sync0"][0]


def test_a_sole_voter_survives_every_node_but_itself():
    degraded = view("gw1", changed("gw1", "wit", alive=False))
    told = ask("gw1", structs.replace(degraded, conditions=[SOLE_VOTER(peer="gw1")]))
    assert told["node gw1"] == (False, "no quorum without gw1, the sole voter")
    assert told["node gw2"] == (True, "gw1 stays ACTIVE")


def test_a_takeover_without_a_majority_is_a_doubt_and_never_a_promise():
    warning = SOLE_VOTER(peer="gw1")
    assert "only with quorum: take-over" in warning.text

    def is_doubt(*, has_key=True, conditions=(warning,), **backup):
        config = CONFIG.model_copy(update={"quorum": "take-over" if has_key else "fallback"})
        peers = changed("gw1", "wit", alive=False) | changed("gw1", "gw2", **backup)
        status = structs.replace(view("gw1", peers), conditions=list(conditions))
        (row,) = [row for row in survival_rows(config, "gw1", status) if row["losing"] == "gw1"]
        assert not row["survives"]
        return row["unconfirmed"]

    assert is_doubt()
    assert is_doubt(conditions=())
    assert not is_doubt(has_key=False)
    assert not is_doubt(alive=False)
    assert not is_doubt(synced={1: False})


def test_after_the_fallback_either_gateway_survives_the_other():
    degraded = view("gw1", changed("gw1", "wit", alive=False))
    conditions = [TWO_NODE_FALLBACK(peers=["gw1", "gw2"])]
    told = ask("gw1", structs.replace(degraded, conditions=conditions))
    assert told["node gw1"] == (True, "gw2 takes over")
    assert told["node gw2"] == (True, "gw1 stays ACTIVE")


def losing_gw1(conditions, *, has_witness=False, conflict_in="main", **changes):
    """Return the row for the holder's loss with `quorum: take-over`, beside a host with a VIP."""
    config = CONFIG.model_copy(update={"quorum": "take-over", **changes})
    peers = changed("gw1", "wit", alive=has_witness)
    status = structs.replace(view("gw1", peers), conditions=conditions)
    conflict = VIP_CONFLICT(
        segment="wan",
        group=conflict_in,
        address="198.51.100.254",
        mac="02:00:00:00:00:07",
        count=0,
    )
    rows = survival_rows(config, "gw1", status, evidence=Evidence({"gw1": [conflict]}))
    assert all(row["survives"] for row in rows if row["losing"] == "wan")
    (row,) = [row for row in rows if row["losing"] == "gw1"]
    return row


def test_no_takeover_is_promised_that_a_hosts_answer_would_stop():
    paired = [TWO_NODE_FALLBACK(peers=["gw1", "gw2"])]
    for conditions in (paired, []):
        row = losing_gw1(conditions)
        assert not row["survives"]
        assert not row["unconfirmed"]
        assert "02:00:00:00:00:07" in row["cause"]
        assert "ignore_conflicts" in row["do"]
    assert losing_gw1(paired, conflict_in="other")["survives"]
    assert losing_gw1([], has_witness=True)["survives"]
    assert losing_gw1([SOLE_VOTER(peer="gw1")], has_witness=True)["unconfirmed"]


def test_the_fallbacks_promise_names_the_segments_that_are_not_probed():
    paired = [TWO_NODE_FALLBACK(peers=["gw1", "gw2"])]
    quiet = {"conflict_in": "other", "quiet_segments": ["wan"]}
    neighbour = "a router or host answers gw2 by ARP"
    assert losing_gw1(paired, conflict_in="other")["assumes"] == neighbour
    both = f"{neighbour} and no other machine answers for the VIPs on wan"
    assert losing_gw1(paired, **quiet)["assumes"] == both
    assert losing_gw1([], has_witness=True, **quiet)["assumes"] == ""


def test_the_last_gateway_under_the_fallback_is_not_told_to_add_a_witness():
    peers = changed("gw1", "wit", alive=False) | changed("gw1", "gw2", alive=False)
    conditions = [TWO_NODE_FALLBACK(peers=["gw1", "gw2"])]
    status = structs.replace(view("gw1", peers), conditions=conditions)
    (row,) = [row for row in survival_rows(CONFIG, "gw1", status) if row["losing"] == "gw1"]
    assert not row["survives"]
    assert row["do"] == ""


def test_a_voter_that_does_not_vote_yet_is_no_quorum():
    told = ask("gw1", view("gw1", changed("gw1", "wit", votes=False)))
    assert told["node gw2"] == (False, "no quorum: only gw1 would be left of 3 voters")
    mute = structs.replace(view("gw1"), may_vote=False)
    assert ask("gw1", mute)["node gw2"] == (False, "no quorum: only wit would be left of 3 voters")


def test_an_unsynced_successor_would_lose_flows():
    behind = changed("gw1", "gw2", synced={1: False}, reasons={1: "snapshot is running"})
    told = ask("gw1", view("gw1", behind))
    why = "no synced successor: gw2 is not synced (snapshot is running)"
    assert told["node gw1"] == (False, why)
    assert told["segment lan"] == (False, f"dead there: {why}")
    assert told["node wit"] == (True, "gw1 stays ACTIVE")
    away = ask("gw1", view("gw1", changed("gw1", "gw2", able=False, synced={1: False})))
    assert away["node gw1"] == (
        False, "no successor: gw2 is in maintenance, not yet a voter, or otherwise out of service"
    )  # fmt: skip
    own = view("gw2")
    own = structs.replace(own, groups=[structs.replace(at, synced=False) for at in own.groups])
    assert ask("gw2", own)["node gw1"] == away["node gw1"]


def test_a_successor_that_cannot_forward_is_none():
    why = "net.ipv4.ip_forward is 0"
    rows = survival_rows(CONFIG, "gw1", view("gw1"), {"gw2": [UNCLASSIFIED(text=why)], "wit": []})
    lost = {str(row["losing"]): row["why"] for row in rows if not row["survives"]}
    assert lost.keys() == {"gw1", "lan", "wan"}
    assert lost["gw1"] == "no fit successor: gw2 cannot forward (net.ipv4.ip_forward is 0)"
    told = structs.replace(view("gw2"), unfit=[why])  # The BACKUP knows its own fault.
    assert ask("gw2", told)["node gw1"] == (False, lost["gw1"])


def test_a_successor_that_differs_is_counted_by_what_it_costs():
    def ask_with(gw1, gw2):
        cluster = Cluster().hosts({"routes": gw1}, {"routes": gw2})
        cluster.set("gw2", policy=PolicyFacts("in force", "01d" * 16))
        rows = cluster.status_on("gw1")["survival"]
        return {str(row["losing"]): (row["survives"], row["why"]) for row in rows}

    route = "10.0.7.0/24 via 192.0.2.10"
    told = ask_with((), (route,))
    assert told["gw1"] == (
        True,
        "gw2 takes over, which differs from the ACTIVE node in policy and routes",
    )
    told = ask_with((route,), ())
    assert told["gw1"] == (False, f"gw2 lacks the route {route}, which gw1 has")
    assert told["gw2"] == (True, "gw1 stays ACTIVE")


def test_the_backup_counts_itself_as_the_successor():
    own = view("gw2")
    assert ask("gw2", own)["node gw1"] == (True, "gw2 takes over")
    groups = [structs.replace(own.groups[0], synced=False, reason="syncd silent")]
    told = ask("gw2", structs.replace(own, groups=groups))
    assert told["node gw1"] == (
        False, "no synced successor: gw2 is not synced (syncd silent)"
    )  # fmt: skip


def test_the_last_path_to_a_peer_is_as_good_as_the_peer():
    one = [LinkStatus("sync0", True, 3.0, 7), LinkStatus("sync1", False, 9000.0, 7)]
    told = ask("gw1", view("gw1", changed("gw1", "wit", links=one)))
    assert told["link sync0"] == (True, "the only path to wit: gw1 stays ACTIVE")
    both = changed("gw1", "wit", links=one) | changed("gw1", "gw2", links=one)
    told = ask("gw1", view("gw1", both))
    assert told["link sync0"] == (True, "the only path to gw2, wit: gw2 takes over")
    evidence = Evidence({"gw2": [LINK_UNREACHABLE(peer="wit", link="sync1")]})
    rows = survival_rows(CONFIG, "gw1", view("gw1", both), evidence=evidence)
    assert [row["losing"] for row in rows if not row["survives"]] == ["sync0"]


def test_the_only_link_of_a_witness_takes_only_the_witness_with_it():
    one = [LinkStatus("sync0", True, 3.0, 7)]
    both = changed("wit", "gw1", links=one) | changed("wit", "gw2", links=one)
    assert ask("wit", view("wit", both))["link sync0"][0]


def test_while_nobody_holds_the_group_somebody_must_be_able_to_take_it():
    told = ask("gw1", view("gw1", holder="-"))
    assert told["node wit"] == (True, "gw1 takes over")
    assert told["node gw1"] == (True, "gw2 takes over")


def two_nodes(quiet=(), unfit=None, holder="gw1", **fields):
    nodes = {name: node for name, node in CONFIG.nodes.items() if name != "wit"}
    config = CONFIG.model_copy(
        update={"nodes": nodes, "quorum": "two-node", "quiet_segments": quiet}
    )
    told = view("gw1", changed("gw1", "gw2", **fields), holder=holder)
    told = structs.replace(told, peers=[peer for peer in told.peers if peer.node_id == 2])
    told = structs.replace(told, two_node=True)
    return {
        f"{row['kind']} {row['losing']}": (bool(row["survives"]), str(row["why"]))
        for row in survival_rows(config, "gw1", told, unfit)
    }


def test_a_dead_segment_stops_a_lone_gateway_only_if_it_could_hide_the_peer():
    unfit = {"gw2": [NO_CARRIER(segment="wan", interface="wan0")]}
    assert two_nodes(unfit=unfit, holder="gw2")["node gw1"] == (True, "gw2 stays ACTIVE")
    assert not two_nodes(["lan"], unfit, holder="gw2")["node gw1"][0]


def test_of_two_nodes_without_a_witness_either_survives_the_other():
    told = two_nodes()
    assert told["node gw1"] == (True, "gw2 takes over")
    assert told["node gw2"] == (True, "gw1 stays ACTIVE")
    assert all(survives for survives, _ in told.values())


def test_their_last_path_is_not_survived():
    told = two_nodes(links=[LinkStatus("sync0", True, 3.0, 7)])
    assert told["link sync0"] == (
        False,
        "the only path to gw2: both nodes would forward (split brain)",
    )
    assert told["link sync1"][0]

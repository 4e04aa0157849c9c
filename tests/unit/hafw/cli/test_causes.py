"""Test that `hafwctl status` shows root causes and groups their consequences under them."""

from hafw.base.conditions import comparison, fitness, hafwd, keys, leased, raftd, status, syncd
from hafw.status.causes import find_causes
from hafw.status.condition_rows import problem_row as row
from hafw.status.overview import root_causes


def folded(*rows):
    """Return scope and code of each root cause, and how many consequences it has."""
    return [(at["scope"], at["code"], len(at["consequences"])) for at in find_causes([*rows])]


def cut(node, peer, link):
    return row(node, status.LINK_UNREACHABLE(peer=peer, link=link))


def lost(node, peer):
    return row(node, status.PEER_UNREACHABLE(peer=peer))


def test_an_interface_that_is_down_is_one_problem():
    assert folded(
        cut("gw1", "gw2", "lan"),
        row("gw2", fitness.NO_CARRIER(segment="lan", interface="lan0")),
        cut("gw2", "gw1", "lan"),
        row("gw2", hafwd.INTERFACE_DOWN(segment="lan", link="", interface="lan0")),
    ) == [("gw2", "segment_no_carrier", 3)]


def test_a_cause_explains_nothing_on_another_segment_or_between_other_nodes():
    down = row("gw2", fitness.NO_CARRIER(segment="lan", interface="lan0"))
    assert folded(down, cut("gw1", "gw2", "wan"), cut("gw1", "wit", "lan")) == [
        ("gw2", "segment_no_carrier", 0),
        ("gw1", "link_cut", 0),
        ("gw1", "link_cut", 0),
    ]


def test_cut_sync_links_come_before_the_witness_and_explain_missing_reports():
    assert folded(
        lost("gw1", "wit"),
        cut("gw1", "gw2", "sync0"),
        row("gw1", syncd.SYNC_LINKS_CUT(peer="gw2", segment="dmz", interface="dmz0")),
        row("gw2", comparison.REPORTS_MISSING(age_s=95)),
    ) == [("gw1", "link_cut", 0), ("gw1", "sync_links_cut", 1), ("gw1", "peer_unreachable", 0)]


def test_a_node_without_a_policy_is_one_problem():
    assert folded(
        row("gw1", status.DAEMON_DOWN(daemon="leased", reason="exit code 0")),
        row("gw1", status.DAEMON_DOWN(daemon="raftd", reason="no key")),
        row("gw1", hafwd.CHILD_NOT_STARTED(daemon="leased", reason="no policy")),
        lost("gw2", "gw1"),
        row("gw1", fitness.NO_POLICY()),
        row("gw2", fitness.NO_POLICY()),
        row("gw1", status.POLICY_MISSING(file="", error="line 3: no such zone")),
    ) == [("gw1", "daemon_down", 0), ("gw2", "unfiltered", 0), ("gw1", "policy_missing", 4)]


def test_a_cut_link_is_shown_once_with_the_node_whose_cable_it_is():
    pairs = [("gw1", "gw2"), ("gw2", "gw1"), ("gw3", "gw2"), ("wit", "gw2")]
    rows = [cut(node, peer, "sync0") for node, peer in pairs]
    [one] = find_causes(rows)
    assert (one["scope"], one["code"]) == ("gw2", "node_link_cut")
    assert one["fields"] == {"link": "sync0", "peers": ["gw1", "gw3", "wit"]}
    assert one["do"].startswith("on gw2: ")
    assert folded(*rows[:2]) == [("gw1", "link_cut", 0)]
    assert len(find_causes([*rows, cut("gw1", "gw2", "a"), rows[3]])) == 2


def test_a_missing_interface_is_named_instead_of_the_paths_over_it():
    assert folded(
        row("gw1", fitness.NO_INTERFACE(segment="guest", interface="guest0")),
        row("gw1", hafwd.INTERFACE_MISSING(segment="guest", link="", interface="guest0")),
        row("gw1", hafwd.INTERFACE_MISSING(segment="", link="sync1", interface="eth3")),
        cut("gw2", "gw1", "guest"),
        cut("gw2", "gw1", "sync1"),
    ) == [("gw1", "segment_no_interface", 2), ("gw1", "interface_missing", 1)]


def test_a_frozen_daemon_and_a_node_alone_are_shown_once():
    assert folded(
        row("wit", status.DAEMON_STOPPED(program="hafw-leased", daemon="leased", pid=7)),
        row("wit", hafwd.CHILD_NOT_ANSWERING(daemon="leased", pid=7, age_s=12)),
        lost("gw1", "wit"),
        row("gw1", raftd.NO_LEADER(age_s=9)),
        row("gw2", raftd.NO_LEADER(age_s=9)),
    ) == [
        ("wit", "daemon_stopped", 1),
        ("gw1", "peer_unreachable", 1),
        ("gw2", "raft_no_leader", 0),
    ]


def test_who_else_counts_a_node_as_damped_is_a_consequence():
    first = row("gw1", leased.DAMPED(group="main", peer="gw2", count=3, reason="a", left_s=0))
    other = row("wit", leased.DAMPED_BY_PEERS(group="main", peer="gw2", peers=["gw1"]))
    assert folded(other, first) == [("gw1", "damped", 1)]
    assert folded(other) == [("wit", "damped_by_peers", 0)]


def test_nodes_that_damp_a_peer_share_one_warning_with_the_longest_wait():
    damped = leased.DAMPED(group="main", peer="gw2", count=3, reason="a", left_s=233.0)
    longest = damped.replace(left_s=237.0)
    another = damped.replace(peer="gw1")
    rows = [row("gw1", damped), row("wit", longest), row("wit", another)]
    shown = [(root.text, root.scopes) for root in root_causes(rows, failures=False)]
    assert shown == [(longest.text, ["gw1", "wit"]), (another.text, ["wit"])]


def test_a_stopped_node_is_one_problem_and_an_outage_comes_first():
    assert folded(
        row("gw2", status.HAFWD_DOWN(reason="")),
        row("gw2", status.DAEMON_DOWN(daemon="leased", reason="")),
        row("gw2", status.POLICY_MISSING(file="", error="")),
        lost("gw1", "gw2"),
        row("main", status.NO_ACTIVE_NODE(voters=0, observer="", peers=[])),
    ) == [("main", "no_active_node", 0), ("gw2", "hafwd_down", 3)]


def test_a_node_with_other_keys_is_no_cut_cable():
    def wrong(node, daemon):
        return row(node, keys.OTHER_KEYS(peer="gw2", witness=False, daemon=daemon), daemon)

    follows = [
        row("main", comparison.HOLDER_DISPUTED(text="", peers=["gw2"])),
        lost("gw1", "gw2"),
        lost("gw2", "wit"),
        row("gw2", status.NOT_SYNCED(group="main", reason="no holder known yet")),
    ]
    also = [
        wrong("gw1", "raftd"),
        row("gw2", raftd.NO_LEADER(age_s=9)),
        row("gw2", keys.KEYS_DIFFER(peer="gw1", other="gw2", daemon="syncd")),
    ]
    by_leased = [wrong(node, "leased") for node in ("gw1", "gw2", "wit")]
    assert folded(*follows, *also, *by_leased) == [("gw2", "other_keys", 6)]
    # The lease has its own key, so a node whose heartbeats are missing has another fault.
    assert folded(*follows, *also) == [
        *((at["scope"], at["code"], 0) for at in follows),
        ("gw2", "other_keys", 2),
    ]
    pair = row("gw1", keys.KEYS_DIFFER(peer="gw1", other="gw2", daemon="leased"))
    assert folded(follows[1], pair) == [("gw1", "keys_differ", 1)]


def test_a_lost_own_address_is_no_cut_cable():
    def without(address, family):
        lan = {"interface": "lan0", "segment": "lan"}
        return row("gw2", fitness.ADDRESS_MISSING(**lan, address=address, family=family))

    silent = cut("gw1", "gw2", "lan")
    assert folded(silent, without("192.0.2.2/24", 4)) == [("gw2", "address_missing", 1)]
    assert len(folded(silent, without("2001:db8:1::2/64", 6))) == 2, "heartbeats go over IPv4"


def test_a_backup_without_a_tunnel_is_told_about_run_on_and_not_to_add_the_routes():
    missing = row("gw2", hafwd.GROUP_DEVICE_UNUSABLE(device="vpn", reason="there is no tun0"))
    route = "the route 10.78.0.0/24 via 10.8.0.1"
    lacking = comparison.ROUTES_LACKING(
        peer="gw2", other="gw1", what=route, text="", command="", route=route
    )
    assert folded(row("gw2", lacking), missing) == [("gw2", "group_device_unusable", 1)]
    assert "run_on: active" in missing["do"]
    assert len(folded(row("gw1", lacking.replace(peer="gw1", other="gw2")), missing)) == 2

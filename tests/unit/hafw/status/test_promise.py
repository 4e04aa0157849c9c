"""Test that every node promises survival to a sound site, and names the same losses otherwise."""

import json

import pytest
from msgspec.structs import replace

from cluster.leased.heartbeat_paths import plan_paths
from cluster.raft.state import encode
from hafw.base.conditions import dhcp, hafwd, leased, paths, self_test, syncd
from hafw.base.ipc.messages import LinkStatus
from hafw.config.attraction.observed import AttractionState
from hafw.config.model import ClusterConfig
from hafw.features.network.forwarded_links import routed_link_ends
from hafw.features.network.sightings import REMEMBERED_MAX, Sightings
from hafw.status.document import merge
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.overview import survival_advice, survival_sentence
from hafw.status.peer_report import accept_report
from hafw.status.report import LinkEnds, NodeReport, encode_report
from hafw.status.rows import build_tables
from tests.support.node_facts import ASSIGNMENT, CONFIG, IDS, build_report, facts
from tests.support.routed_config import routed_config

TAKEOVERS = {"gw1", "lan", "wan"}
LINKS = {
    "cable": {"gw1": ("eth2", "10.9.0.1/24"), "gw2": ("eth2", "10.9.0.2/24")},
    "office": {name: ("lan0", f"192.0.2.{number}/24") for name, number in IDS.items()},
    "wit1": {"gw1": ("wg1", "10.9.1.1/24"), "wit": ("wg1", "10.9.1.9/24")},
    "wit2": {"gw2": ("wg1", "10.9.2.2/24"), "wit": ("wg2", "10.9.2.9/24")},
}
FORWARDED = paths.LINK_FORWARDED(link="wit2", peer="gw2", observer="gw1", address="203.0.113.9")
DISTANT = leased.VOTER_TOO_DISTANT(peer="wit", round_trip_ms=90, lease_ms=100, fitting_ms=300)
OWN_MAC = paths.SENT_TO_OWN_MAC(segment="lan", mac="02:00:00:00:00:01")


def site(*links, group=(), **keys):
    """Return the lab's cluster with other links and further keys."""
    settings = CONFIG.model_dump(mode="json", exclude_defaults=True, by_alias=True) | keys
    settings["groups"]["main"].update(group)
    for name, node in settings["nodes"].items() if links else ():
        node["links"] = {}
        for link in links:
            if port := LINKS[link].get(name):
                node["links"][link] = {"device": port[0], "address": port[1]}
    if keys.get("quorum") == "two-node":
        del settings["nodes"]["wit"]
    return ClusterConfig.model_validate_json(json.dumps(settings))


def node_facts(config, name, silent):
    own = facts(name, active=name == "gw1")
    peers = []
    for peer in own.leased.peers:
        pair = {name, config.node_name(peer.node_id)}
        shared = [plan.name for plan in plan_paths(config, name) if peer.node_id in plan.peers]
        links = [LinkStatus(path, {*pair, path} not in silent, 3.0, 7) for path in shared]
        if links:
            peers.append(replace(peer, links=links))
    groups = [replace(own.leased.groups[0], synced=name != "wit")]
    two_node = config.quorum == "two-node"
    return replace(own, leased=replace(own.leased, peers=peers, groups=groups, two_node=two_node))


def statuses(config, conditions=(), silent=(), age_ms=5.0, **changes):
    """Yield the status of each node, which knows the others only from their reports."""
    nodes = {}
    for name in config.nodes:
        own = node_facts(config, name, silent)
        nodes[name] = replace(own, conditions=dict(conditions).get(name, []), **changes)
    reports = {
        name: accept_report(config, IDS[name], encode_report(build_report(config, own)))
        for name, own in nodes.items()
    }
    for name, own in nodes.items():
        heard = [PeerReportFacts(reports[peer], age_ms) for peer in nodes if peer != name]
        yield merge("lab", [build_tables(config, replace(own, heard=heard))])


def harmful(config, *arguments, **options):
    """Return the losses that would hurt, and assert that all nodes agree and give a remedy."""
    results = []
    for status in statuses(config, *arguments, **options):
        lost = {row["losing"] for row in status["survival"] if not row["survives"]}
        assert status["survives_any_loss"] == (not lost)
        assert ("would be survived" in survival_sentence(status)) == (not lost)
        assert not lost or status["problems"] or survival_advice(status)
        results.append(lost)
    assert all(lost == results[0] for lost in results), results
    return results[0]


def riding(**underlay):
    return HostFacts(underlay=underlay)


def test_sound_sites_get_the_promise():
    trunk = riding(lan0="bond0", wan0="bond0", sync0="bond0", sync1="bond0")
    assert not harmful(site())
    assert not harmful(site(), host=trunk)
    assert not harmful(site("office"))
    assert not harmful(site("office", quiet_segments=["wan"]))
    assert not harmful(site("office", "cable"))
    assert not harmful(site("cable", "wit1", "wit2"), host=riding(wg1="wan0"))
    assert not harmful(site("cable", quorum="two-node"))
    assert not harmful(site(quorum="two-node"), host=trunk)


def test_a_witness_behind_the_active_gateway_is_lost_with_it():
    assert harmful(site("cable", "wit1", "wit2"), {"gw1": [FORWARDED]}) == {"gw1"}
    assert not harmful(site("office", "wit1", "wit2"), {"gw1": [FORWARDED]})


def test_a_holder_that_keeps_only_the_witness_cannot_hand_over():
    config = site("office", "wit1", "wit2", quiet_segments=["wan"])
    assert harmful(config, host=riding(wg1="wan0")) == {"lan", "office"}
    assert not harmful(config, host=riding(wg1="lan0"))


def test_replication_matters_only_if_the_group_has_to_move():
    assert harmful(site("office", sync={"segments": []})) == {"lan", "office"}
    assert not harmful(site("cable", "wit1", "wit2", sync={"segments": []}))
    assert harmful(site(sync={"enabled": False})) == TAKEOVERS


def test_a_silent_segment_is_a_doubt_even_under_the_name_of_its_link():
    assert harmful(site(), silent=[{"gw1", "gw2", "lan"}]) == TAKEOVERS
    assert "gw1" in harmful(site("office", "cable"), silent=[{"gw1", "gw2", "office"}])
    assert not harmful(site(), silent=[{"gw1", "gw2", "sync0"}])


@pytest.mark.parametrize(
    ("node", "condition", "losses"),
    [
        ("gw2", hafwd.GROUP_DEVICE_UNUSABLE(device="vpn", reason="wg0 is down"), TAKEOVERS),
        ("gw1", hafwd.GROUP_DEVICE_UNUSABLE(device="vpn", reason="wg0 is down"), set()),
        ("gw1", OWN_MAC, TAKEOVERS),
        ("gw1", syncd.REPLICATION_LAGS(peer="gw2", age_s=3), TAKEOVERS),
        ("gw1", syncd.YOUNG_FLOWS_POSTPONED(group="main", peer="gw2", age_s=3), TAKEOVERS),
        ("gw1", syncd.UNANSWERED_FLOWS_POSTPONED(group="main", peer="gw2"), set()),
        ("gw1", OWN_MAC.replace(segment="elsewhere"), set()),
        ("gw2", self_test.PORT_DEAD(segment="lan"), TAKEOVERS),
        ("gw1", self_test.MAC_REFUSED(segment="lan", mac="", group="main"), TAKEOVERS),
        ("gw2", self_test.MAC_REFUSED(segment="lan", mac="", group=""), TAKEOVERS),
        ("gw2", DISTANT, {"gw1"}),
        ("gw1", DISTANT, {"gw2"}),
        ("gw2", leased.LEASE_TOO_SHORT(lease_ms=100, needed_ms=110), set()),
        ("wit", leased.ERA_FILE_UNWRITABLE(error="read-only"), {"gw1"}),
        (
            "gw2",
            hafwd.HOSTS_KEEP_OLD_MAC(group="main", segment="lan", peer="gw1"),
            {"gw2", *TAKEOVERS},
        ),
    ],
)
def test_a_condition_names_the_losses_that_it_makes_harmful(node, condition, losses):
    config = site(devices={"vpn": {"device": "wg0", "group": "main"}})
    assert harmful(config, {node: [condition]}) == losses


def test_an_optional_segment_counts_if_it_works_on_the_holder_only():
    config = site(group={"optional_segments": ["wan"]})
    dead = [leased.OPTIONAL_SEGMENT_FAULT(segment="wan", reason="no carrier")]
    silent = [{"gw1", "gw2", "wan"}]
    assert harmful(config, {"gw2": dead}, silent) == {"gw1", "lan"}
    assert harmful(config, {}, silent) == {"gw1", "lan"}
    assert not harmful(config, {"gw1": dead, "gw2": dead}, silent)


def test_the_last_link_of_a_needed_relay_is_a_doubt():
    config = site(routed={"segments": {"wan": {}}}, group={"health_port": 7420})
    assert not harmful(config)
    blocked = hafwd.RELAY_LINK_BLOCKED(peer="gw1", link="sync0", port=7417)
    assert harmful(config, {"gw2": [blocked]}) == {"sync1"}


def test_hidden_evidence_does_not_bring_the_promise_back():
    config = site(acknowledged=[{"warning": OWN_MAC.code, "reason": "accepted"}])
    assert all(status["healthy"] for status in statuses(config, {"gw1": [OWN_MAC]}))
    assert harmful(config, {"gw1": [OWN_MAC]}) == TAKEOVERS
    noise = [hafwd.METRICS_FAILED(error=str(number)) for number in range(20)]
    assert harmful(site(), {"gw1": [*noise, OWN_MAC]}) == TAKEOVERS
    assert harmful(site(quorum="two-node"), age_ms=60e3) == TAKEOVERS


def test_an_untested_port_withholds_the_promise():
    new = replace(facts("gw1").raft, state=encode(replace(ASSIGNMENT, history=())))
    for status in statuses(CONFIG, raft=new):
        assert (status["healthy"], status["survives_any_loss"]) == (True, None)
        assert "untested" in survival_sentence(status)
        assert "hafwctl group move main gw2" in survival_advice(status)[0]
    proven = {"main": AttractionState(True, foreign_mac={"lan": "proven", "wan": "proven"})}
    for status in (*statuses(CONFIG, raft=new, attraction=proven), *statuses(CONFIG)):
        assert status["survives_any_loss"] is True
        assert not survival_advice(status)


@pytest.mark.parametrize("hosts", [{}, {"wan": "late"}, {"lan": "followed"}])
def test_own_mac_is_an_assumption_until_the_hosts_have_followed_a_move(hosts):
    config = site(group={"own_mac": ["wan"]})
    for status in statuses(config, attraction={"main": AttractionState(True, hosts=hosts)}):
        assert status["survives_any_loss"]
        [advice] = survival_advice(status)
        assert "hosts on wan" in advice
        assert "virtual MAC" not in advice
    followed = {"main": AttractionState(True, hosts={"wan": "followed"})}
    assert not any(map(survival_advice, statuses(config, attraction=followed)))


def test_hosts_that_once_kept_the_old_mac_withhold_the_promise_even_in_a_shortened_report():
    config = site(group={"own_mac": ["lan", "wan"]})
    state = AttractionState(True, hosts={"lan": "followed", "wan": "stale"})
    assert harmful(config, attraction={"main": state}) == TAKEOVERS
    wordy = replace(facts("gw2"), attraction={"main": replace(state, reason="x" * 60_000)})
    report = accept_report(config, 2, encode_report(build_report(config, wordy)))
    assert report is not None
    states = [group.attraction for group in report.groups if group.attraction]
    assert [state.hosts for state in states] == [{"wan": "stale"}]


def test_a_doubtful_port_withholds_the_promise_even_in_a_shortened_report():
    state = AttractionState(True, foreign_mac={"lan": "proven", "wan": "doubtful"})
    assert harmful(CONFIG, attraction={"main": state}) == TAKEOVERS
    wordy = replace(facts("gw2"), attraction={"main": replace(state, reason="x" * 60_000)})
    report = accept_report(CONFIG, 2, encode_report(build_report(CONFIG, wordy)))
    assert report is not None
    states = [group.attraction for group in report.groups if group.attraction]
    assert [state.foreign_mac for state in states] == [{"wan": "doubtful"}]


def test_a_peers_invalid_tunnels_are_left_out():
    good = LinkEnds("sync0", "2001:db8::1", 1, "2001:db8::2", 2)
    faults = {"link": "x", "local": "10.0.0.1", "remote": "fe80::1%;x", "remote_port": 1 << 16}
    bad = [replace(good, **{field: value}) for field, value in faults.items()]
    report = accept_report(CONFIG, 2, encode_report(NodeReport("gw2", tunnels=[*bad, good])))
    assert report is not None
    assert report.tunnels == [good]


def test_a_routed_link_has_the_ends_of_its_heartbeats(tmp_path):
    ends = routed_link_ends(routed_config(tmp_path), "gw2")
    assert LinkEnds("sync", "10.9.2.10", 7410, "10.9.9.10", 7410) in ends
    assert not list(routed_link_ends(CONFIG, "gw2"))


def test_stray_packets_raise_no_warning_and_senders_are_bounded():
    seen = Sightings(60)
    for now in (0, 3, 100, 103):
        seen.update([OWN_MAC], now=now)
        assert seen.confirmed() == []
    seen.update([OWN_MAC], now=150)
    assert seen.confirmed() == [OWN_MAC]
    flood = [OWN_MAC.replace(mac=str(number)) for number in range(REMEMBERED_MAX + 1)]
    for now in (300, 303, 306):
        seen.update(flood, now=now)
    assert seen.confirmed() == flood[:-1]


def test_dhcp_leases_that_do_not_arrive_put_a_takeover_in_doubt():
    unsent = dhcp.DHCP_LEASES_NOT_SENT(peer="gw2", group="main", reason="it does not answer")
    assert harmful(CONFIG, {"gw1": [unsent]}) == TAKEOVERS

"""Test the verdict: what hosts get, judged from the conditions of the gateways."""

import json
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace
from ruamel.yaml import YAML

from hafw.base.conditions import fitness, hafwd, leased, neighbours, paths, providers, units
from hafw.base.conditions.model import Need
from hafw.base.ipc.messages import VoterSetStatus
from hafw.base.needs import NeedEvidence
from hafw.config.load import parse_cluster
from hafw.features.notifications.episodes import Episodes
from hafw.status.departure import standby_obstacles
from hafw.status.document import merge
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.online import outage_rows
from hafw.status.overview import render_overview
from hafw.status.peer_report import accept_report
from hafw.status.report import NeedReport, encode_report
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, IDS, ROOT, build_report
from tests.support.status_faults import FAULTS, Cluster

MAC = "02:00:00:00:00:01"
SILENT = providers.PROVIDER_SILENT(provider="isp", reason="there is no DHCP lease", mac=MAC)
DNS_FAILED = units.SERVICE_FAILED(service="dns", groups=["main"], unit="dnsmasq", reason="")


def office(*more_providers, **keys):
    """Return the lab's cluster behind a provider, with dnsmasq."""
    file = ROOT / "hafw/lab/cluster.yaml"
    cluster = YAML(typ="safe").load(file)
    del cluster["groups"]["main"]["vips"]["wan"]
    cluster["providers"] = {"isp": {"segment": "wan", "dhcp": True, "delegate": {"lan": 1}}}
    cluster["providers"] |= {
        f"{name}1": {"segment": name, "dhcp": True} for name in more_providers
    }
    for gateway in ("gw1", "gw2"):
        for name in ("wan", *more_providers):
            cluster["nodes"][gateway]["segments"][name] = {"device": f"{name}0"}
    cluster["services"] = {"dns": {"unit": "dnsmasq"}, "proxy": {"unit": "squid"}}
    return parse_cluster(file, json.dumps(cluster | keys))


def line(why_down="", *, ipv6=False, had_prefix=True):
    return providers.PROVIDER_LINE(
        provider="isp", mode="DHCP", state="down" if why_down else "up", address="", network="",
        reason=why_down, mac=MAC, ipv6=ipv6, had_prefix=had_prefix,
    )  # fmt: skip


def uplink(number, interface, why_down="", family=0):
    fields = {"uplink": number, "interface": interface, "table": 74100 + number, "family": family}
    return hafwd.UPLINK_DOWN(**fields, reason=why_down) if why_down else hafwd.UPLINK_UP(**fields)


def with_evidence(facts):
    """Add that each line, uplink and name server has answered, unless the test says otherwise."""
    seen = [NeedEvidence(Need.INTERNET, provider=name) for name in ("isp", "lte1")]
    seen += [NeedEvidence(Need.INTERNET, segment="wan", uplink=number) for number in (1, 2)]
    has_line = any(note.kind is providers.PROVIDER_LINE for note in facts.conditions)
    seen += [NeedEvidence(Need.NAMES)] if has_line else []
    if any(given.need is not Need.ROUTER for given in facts.evidence):
        return facts
    return replace(facts, evidence=facts.evidence + seen)


def status_on(node, cluster, config, edit_report=lambda report: report, only=IDS):
    """Return the status of one node, which knows the others by their reports."""
    heard = []
    for name, facts in cluster.nodes.items():
        if name != node and name in only:
            packed = encode_report(edit_report(build_report(config, with_evidence(facts))))
            heard.append(PeerReportFacts(accept_report(config, IDS[name], packed), 5.0))
    own = replace(with_evidence(cluster.nodes[node]), heard=heard)
    return merge("lab", [build_tables(config, own)])


def status(cluster, config=CONFIG):
    """Return the status on gw1, and assert that the other nodes have the same verdict."""
    first, *others = [status_on(node, cluster, config) for node in IDS]
    assert all(other["verdict"] == first["verdict"] for other in others)
    return first


def lost(document):
    rows = document["verdict"]["needs"]
    return [(row["need"], row["family"], row["code"]) for row in rows if row["state"] == "outage"]


def test_the_verdict_names_only_what_hafw_can_see():
    assert status(Cluster())["verdict"]["summary"] == "hosts have their router (IPv4, IPv6)"
    verdict = status(Cluster().alarm("gw1", "hafwd", line()), office())["verdict"]
    assert verdict["state"] == "online"
    assert verdict["summary"].endswith("router, Internet and DNS (IPv4, IPv6)")


def test_the_only_line_is_an_outage_and_ends_the_promise():
    document = status(Cluster().alarm("gw1", "hafwd", line("no lease"), SILENT), office())
    assert lost(document) == [("internet", 4, "provider_silent")]
    assert document["verdict"]["summary"] == "hosts have no Internet"
    assert document["survives_any_loss"] is False
    assert [row["code"] for row in document["problems"]] == ["provider_silent"]


@pytest.mark.parametrize(
    ("problem", "summary"),
    [
        (SILENT, "hosts have no Internet over IPv4"),
        (providers.PROVIDER_NOT_FORWARDING(provider="isp", ipv6=False), "hosts have no Internet"),
    ],
)
def test_an_ipv6_router_that_answers_limits_only_the_outage_of_a_silent_line(problem, summary):
    cluster = Cluster().alarm("gw1", "hafwd", line("down", ipv6=True), problem)
    assert status(cluster, office())["verdict"]["summary"] == summary


def test_a_line_that_is_down_without_a_problem_is_never_healthy():
    document = status(Cluster().alarm("gw1", "hafwd", line("there is no DHCP lease")), office())
    assert lost(document) == [("internet", 4, "provider_line")]
    assert [row["code"] for row in document["problems"]] == ["no_internet"]


def test_a_second_line_keeps_only_its_own_family_online():
    dead = providers.PROVIDER_REFUSES_LOGIN(provider="isp")
    document = status(Cluster().alarm("gw1", "hafwd", dead), office("lte"))
    assert lost(document) == [("internet", 6, "provider_refuses_login")]
    assert document["verdict"]["summary"] == "hosts have no Internet over IPv6"


def test_a_provider_that_has_never_delegated_a_prefix_neither_gives_nor_takes_ipv6():
    cluster = Cluster().alarm("gw1", "hafwd", line(had_prefix=False))
    assert "Internet (IPv4)" in status(cluster, office())["verdict"]["summary"]
    no_prefix = providers.PROVIDER_NO_PREFIX(provider="isp")
    cluster = Cluster().alarm("gw1", "hafwd", line(had_prefix=False), no_prefix)
    assert not lost(status(cluster, office()))
    dead = line("no carrier", had_prefix=False), uplink(1, "hp-isp", "no carrier")
    assert not lost(status(Cluster().alarm("gw1", "hafwd", *dead), office("lte")))


def test_the_problem_of_a_dead_uplink_names_the_family_that_is_lost():
    uplinks = uplink(1, "wan0", "check a fails"), uplink(2, "wan0", family=4)
    (problem,) = status(Cluster().alarm("gw1", "hafwd", *uplinks))["problems"]
    assert problem["problem"].startswith("hosts have no Internet over IPv6: uplink 1")


def test_an_acknowledged_lack_of_ipv6_is_no_outage():
    cluster = Cluster().alarm("gw1", "hafwd", providers.PROVIDER_NO_PREFIX(provider="isp"))
    assert lost(status(cluster, office())) == [("internet", 6, "provider_no_prefix")]
    accepted = office(acknowledged=[{"warning": "provider_no_prefix", "reason": "none sold"}])
    assert status(cluster, accepted)["verdict"]["state"] == "online"


@pytest.mark.parametrize(
    ("uplinks", "state"),
    [
        ([uplink(1, "wan0", "check a fails"), uplink(2, "wan0")], "online"),
        ([uplink(1, "wan0", "check a fails"), uplink(2, "wan0", "check b fails")], "outage"),
        ([uplink(1, "wg0", "no carrier")], "online"),
        ([uplink(1, "wan0", "check a fails"), uplink(2, "wg0")], "outage"),
    ],
)
def test_hosts_have_internet_while_one_uplink_that_is_no_tunnel_is_up(uplinks, state):
    document = status(Cluster().alarm("gw1", "hafwd", *uplinks))
    assert document["verdict"]["state"] == state
    assert document["healthy"] is (state == "online")


def test_name_servers_count_on_the_active_gateway_and_dropped_replies_on_a_backup():
    lack = units.NO_NAME_SERVER(service="dns", groups=["main"], file="/etc/resolv.conf")
    verdict = status(Cluster().alarm("gw1", "hafwd", line(), lack), office())["verdict"]
    assert verdict["summary"] == "hosts have no DNS"
    document = status(
        Cluster().alarm("gw1", "hafwd", line()).alarm("gw2", "hafwd", lack), office()
    )
    assert (lost(document), document["healthy"]) == ([], False)
    dropped = paths.REPLIES_DROPPED(segment="wan", mac=MAC, family=4)
    assert lost(status(Cluster().alarm("gw2", "hafwd", dropped))) == [("router", 4, dropped.code)]


def test_an_uplink_keeps_only_its_own_family_online():
    uplinks = uplink(1, "wan0", "check a fails"), uplink(2, "wan0", family=4)
    assert lost(status(Cluster().alarm("gw1", "hafwd", *uplinks))) == [
        ("internet", 6, "uplink_down")
    ]


def test_a_default_route_beside_the_uplinks_is_a_line_too():
    cluster = Cluster().alarm("gw1", "hafwd", uplink(1, "lan0", "check a fails"))
    assert lost(status(cluster))
    cluster.set("gw1", host=HostFacts(routes=("default via 198.51.100.100",)))
    assert not lost(status(cluster))


def test_a_dead_port_takes_the_line_or_the_router_by_its_segment():
    modem = Cluster().unfit("gw1", fitness.NO_CARRIER(segment="wan", interface="wan0"))
    assert status(modem, office())["verdict"]["summary"] == "hosts have no Internet"
    lan = Cluster().unfit("gw1", fitness.NO_CARRIER(segment="lan", interface="lan0"))
    assert status(lan, office())["verdict"]["summary"] == "hosts have no router for segment lan"


def test_a_failed_upstream_check_takes_the_internet():
    failed = leased.UPSTREAM_CHECK_FAILS(group="main", segment="wan")
    assert lost(status(Cluster().alarm("gw1", "leased", failed)))[0][0] == "internet"


def test_only_the_name_server_of_the_active_gateway_counts():
    proxy_failed = DNS_FAILED.replace(service="proxy")
    assert not lost(status(Cluster().alarm("gw2", "hafwd", DNS_FAILED), office()))
    assert not lost(status(Cluster().alarm("gw1", "hafwd", proxy_failed), office()))
    verdict = status(Cluster().alarm("gw1", "hafwd", DNS_FAILED), office())["verdict"]
    assert verdict["summary"] == "hosts have no DNS"


def test_a_gateway_without_name_servers_is_an_outage_once_it_is_active():
    lacking = units.NO_NAME_SERVER(service="dns", file="/etc/resolv.conf", groups=["main"])
    assert not lost(status(Cluster().alarm("gw2", "hafwd", lacking), office()))
    assert lost(status(Cluster().alarm("gw1", "hafwd", lacking), office()))[0][0] == "names"


def test_replies_that_the_backup_drops_are_an_outage():
    cluster = Cluster().alarm(
        "gw2", "hafwd", paths.REPLIES_DROPPED(segment="wan", mac=MAC, family=4)
    )
    assert (
        status(cluster)["verdict"]["summary"] == "hosts have no router for segment wan over IPv4"
    )


def test_a_holder_with_an_old_policy_still_is_a_router():
    assert not lost(status(Cluster().unfit("gw1", fitness.POLICY_OUTDATED())))


def test_no_active_node_is_an_outage_and_a_minority_does_not_know():
    assert lost(status(FAULTS["nobody active"]()))[0] == ("router", 4, "no_active_node")
    cut_off = Cluster().isolate("gw2").group("gw2", holder_id=0)
    cut_off.answer("gw2", "leased", voters=VoterSetStatus(1, [1, 2, 9], [1, 2, 9]))
    assert status_on("gw2", cut_off, CONFIG)["verdict"]["state"] == "unknown"


def test_a_holder_without_a_report_is_not_called_online():
    assert status_on("gw2", Cluster(), CONFIG, only=["wit"])["verdict"]["state"] == "unknown"


LAN = NeedEvidence(Need.ROUTER, segment="lan")
NOT_SEEN = neighbours.NOT_SEEN(what="it")
ROUTER_SILENT = neighbours.DEFAULT_ROUTER_SILENT(router="198.51.100.100", segment="wan")


def seeing(*evidence):
    """Return a cluster whose holder has this evidence, and reports the doubts as hafwd does."""
    doubts = [seen.doubt for seen in evidence if seen.doubt not in (None, NOT_SEEN)]
    return Cluster().set("gw1", evidence=list(evidence)).alarm("gw1", "hafwd", *doubts)


@pytest.mark.parametrize(
    ("evidence", "config"),
    [
        ([LAN._replace(doubt=neighbours.HOSTS_SILENT(segment="lan"))], CONFIG),
        ([LAN, NeedEvidence(Need.INTERNET, NOT_SEEN, 4, "wan")], CONFIG),
        ([LAN, NeedEvidence(Need.INTERNET, NOT_SEEN, provider="isp")], office()),
        ([LAN, NeedEvidence(Need.NAMES)], office()),
        ([LAN, NeedEvidence(Need.INTERNET, provider="isp"), NeedEvidence(Need.NAMES, NOT_SEEN)],
         office()),
    ],
)  # fmt: skip
def test_what_has_not_been_seen_is_unknown_and_raises_no_alarm(evidence, config):
    document = status(seeing(*evidence), config)
    assert (document["verdict"]["state"], document["healthy"]) == ("unknown", True)
    assert not outage_rows("lab", document["verdict"])
    first, promise, *_ = shown(document)
    assert first.startswith("cluster lab: healthy; it is not known whether hosts have their ")
    assert "surviv" in promise


def test_without_known_hosts_the_other_gateway_shows_that_a_segment_works():
    assert status(seeing())["verdict"]["state"] == "online"
    peers = seeing().nodes["gw1"].leased.peers
    cut = [
        replace(peer, links=[replace(link, alive=link.name != "lan") for link in peer.links])
        for peer in peers
    ]
    for unheard in (cut, [replace(peer, alive=False) for peer in peers]):
        cluster = seeing().answer("gw1", "leased", peers=unheard)
        assert status_on("gw1", cluster, CONFIG)["verdict"]["state"] == "unknown"


@pytest.mark.parametrize(
    ("doubts", "state"),
    [([None], "online"), ([ROUTER_SILENT], "outage"), ([ROUTER_SILENT, None], "unknown")],
)
def test_a_default_router_can_only_take_the_internet_away(doubts, state):
    routers = [NeedEvidence(Need.INTERNET, doubt, 4, "wan") for doubt in doubts]
    verdict = status(seeing(LAN, *routers))["verdict"]
    assert verdict["state"] == state
    assert ("Internet over IPv4" in verdict["summary"]) is (state != "online")


@pytest.mark.parametrize(("other_is_down", "state"), [("", "unknown"), ("no carrier", "outage")])
def test_an_uplink_that_is_up_with_a_silent_router_is_not_online(other_is_down, state):
    cluster = seeing(
        LAN,
        NeedEvidence(Need.INTERNET, ROUTER_SILENT, 4, "wan", uplink=1),
        NeedEvidence(Need.INTERNET, None, 4, "wan", uplink=2),
    )
    uplinks = uplink(1, "wan0", family=4), uplink(2, "wan0", other_is_down, family=4)
    assert status(cluster.alarm("gw1", "hafwd", *uplinks))["verdict"]["state"] == state


def test_the_silence_of_the_only_server_in_use_is_no_outage_of_the_line():
    doubt = providers.PROVIDER_UNANSWERED(provider="isp", ipv6=False)
    cluster = seeing(LAN, NeedEvidence(Need.INTERNET, doubt, 4, provider="isp"))
    document = status(cluster.alarm("gw1", "hafwd", line("nothing comes back")), office())
    assert document["verdict"]["state"] == "unknown"
    assert [row["code"] for row in document["problems"]] == ["provider_unanswered"]


def test_needs_of_a_later_release_are_ignored():
    strange = [NeedReport("time", 4, "outage"), NeedReport("router", 4, "slow")]

    def extend(report):
        return replace(report, needs=report.needs + strange)

    assert status_on("gw2", Cluster(), CONFIG, extend)["verdict"]["state"] == "online"


def shown(document):
    return render_overview(document, width=200, now=datetime.now(UTC)).splitlines()


def test_an_outage_comes_first_with_its_cause_and_without_a_promise():
    cluster = Cluster().alarm("gw1", "hafwd", DNS_FAILED.replace(service="proxy"), SILENT)
    lines = shown(status(cluster, office()))
    assert lines[0] == "cluster lab: OUTAGE: hosts have no Internet; 2 problems"
    assert lines[3].startswith("  gw1: provider isp does not answer")
    assert not any("surviv" in text for text in lines)


def test_a_dead_gateway_is_named_first_and_one_risk_follows():
    lines = shown(status_on("gw1", Cluster().isolate("gw2"), CONFIG, only=["wit"]))
    assert lines[3] == "  gw2 is unreachable: no heartbeat on any link (seen by gw1, wit)"
    assert lines[4].startswith("    -> check the power")
    assert lines[6].endswith(". The loss of node gw1 would NOT be survived.")


def test_a_standby_with_an_old_policy_is_not_said_to_stop_traffic():
    text = "\n".join(shown(status(Cluster().unfit("gw2", fitness.POLICY_OUTDATED()))))
    assert "gw2 could take over, but it lacks the cluster's policy" in text
    assert "cannot forward" not in text


def test_a_gateway_whose_name_server_would_fail_is_no_successor():
    assert not standby_obstacles(office(), status(Cluster(), office()), "gw2")
    cluster = Cluster().alarm("gw2", "hafwd", DNS_FAILED)
    assert (
        "service dns does not work"
        in standby_obstacles(office(), status(cluster, office()), "gw2")[0].cause
    )


def test_an_outage_is_the_first_notification():
    document = status(Cluster().alarm("gw1", "hafwd", SILENT), office())
    problems = document["problems"] + outage_rows("lab", document["verdict"])
    episodes = Episodes()
    rounds = [episodes.update(problems, (), now=now, time="") for now in range(0, 20, 5)]
    assert [notice.code for notice in rounds[-1]] == ["outage", "provider_silent"]
    assert rounds[-1][0].text == "OUTAGE: hosts have no Internet"

"""Test the clients of FRR and BIRD with stand-ins. test_bgp_lab.py has the real daemons."""

import json
import random
import socket
from contextlib import suppress

import pytest

from hafw.features.roles import routing_daemon
from hafw.features.roles.exports import UNSENT_POLLS, ExportCheck
from hafw.features.roles.frr import (
    ANSWER_S,
    RETRY_S,
    BgpdState,
    FrrNetworks,
    commands_for,
    parse_running_config,
    refresh_cost,
    split_answers,
)
from hafw.features.roles.neighbours import (
    BgpSession,
    parse_bird_advertised,
    parse_bird_sessions,
    parse_frr_advertised,
    parse_frr_sessions,
)
from tests.support.announcing import announcing_config

RUNNING = """
router bgp 64999 vrf other
exit
router bgp 65000
 address-family ipv4 unicast
  network 10.0.0.0/8 route-map theirs
  network 192.0.2.0/24 route-map hafw-70
 exit-address-family
exit
route-map hafw-70 permit 1
 set metric 70
exit
route-map hafw-80 permit 1
 set metric 5
exit
"""
SENT = {"sentPrefixCounter": 2}
FRR = json.dumps(
    {
        "10.1.1.1": {
            "bgpState": "Established",
            "hostLocal": "10.1.1.10",
            "addressFamilyInfo": {"ipv4Unicast": SENT, "ipv6Unicast": {}},
        },
        "10.2.1.1": {
            "bgpState": "OpenSent",
            "hostLocal": "10.2.1.10",
            "addressFamilyInfo": {"ipv4Unicast": SENT},
        },
        "wan0": {
            "bgpState": "Established",
            "hostLocal": "fe80::2",
            "addressFamilyInfo": {"ipv6Unicast": SENT},
        },
    }
)
BIRD = """0001 BIRD 2.0.12 ready.
2002-Name       Proto      Table      State  Since         Info
1002-lan        BGP        ---        up     10:00:00.000  Established
1006-  BGP state:          Established
     Neighbor address: 10.1.1.1
     Source address:   10.1.1.10
   Channel ipv4
     State:          UP
     Routes:         0 imported, 2 exported, 0 preferred
   Channel ipv6
     State:          DOWN
1002-down       BGP        ---        start  10:00:00.000  Connect
1006-  BGP state:          Connect
     Neighbor address: 10.2.1.1
   Channel ipv4
     State:          DOWN
1002-wan        BGP        ---        up     10:00:00.000  Established
1006-  BGP state:          Established
     Neighbor address: fe80::1%wan0
     Source address:   fe80::2
   Channel ipv6
     State:          UP
     Routes:         0 imported, 2 exported, 0 preferred
1002-kernel1    Kernel     hafw4      up     10:00:00.000
1006-  Channel ipv4
     State:          UP
"""
FRR_ROUTES = '{"advertisedRoutes": {"::/0": {"metric": 70}, "192.0.2.0/24": {}}}'
BIRD_ROUTES = """1007-Table hafw6:
 ::/0                 blackhole [kernel2 10:00:00.000] * (10)
1012-\tBGP.med: 70
1007-192.0.2.0/24       blackhole [kernel1 10:00:00.000] * (10)
1012-\tKernel.metric: 70
"""
OK = b"\0\0\0\0"
WITH_LIST = RUNNING + "bgp as-path access-list hafw-refresh seq 5 permit .*\n"


def summary(ipv4_entries, ipv6_entries):
    return json.dumps(
        {
            "ipv4Unicast": {"ribCount": ipv4_entries, "peerCount": 2},
            "ipv6Unicast": {"ribCount": ipv6_entries, "peerCount": 2},
        }
    )


@pytest.mark.parametrize("sessions", [parse_frr_sessions(FRR), parse_bird_sessions(BIRD)])
def test_only_established_families_count_each_on_its_segment(sessions):
    ports = announcing_config().nodes["gw1"].segments.items()
    found = [(name, at.family, at.sent) for at in sessions for name, of in ports if at.is_on(of)]
    assert found == [("lan", 4, 2), ("wan", 6, 2)]


def test_damaged_answers_raise_nothing_unexpected_and_inject_no_command():
    rng = random.Random(52)

    def damaged(text):
        for _ in range(rng.randint(1, 6)):
            at = rng.randrange(len(text))
            junk = rng.choice(["", "\0\0\0", "\n", "9" * 5000, "[" * 2000, '"', "²", text[:at]])
            text = text[:at] + junk + text[at + rng.randrange(8) :]
        return text

    for _ in range(500):
        sessions: list[BgpSession] = parse_bird_sessions(damaged(BIRD))
        with suppress(ValueError):
            sessions += parse_frr_sessions(damaged(FRR))
        assert {at.family for at in sessions} <= {4, 6}
        for parse, routes in (
            (parse_frr_advertised, FRR_ROUTES),
            (parse_bird_advertised, BIRD_ROUTES),
        ):
            with suppress(ValueError):
                assert all(map(str.isprintable, parse(damaged(routes))))
        assert refresh_cost(damaged(summary(5, 5))) >= 0
        for text, _ in split_answers(damaged(RUNNING).encode() + OK):
            assert all(map(str.isprintable, commands_for(parse_running_config(text), {})))


def test_advertised_routes_are_read_with_their_metrics():
    expected = {"::/0": 70, "192.0.2.0/24": None}
    assert parse_frr_advertised(FRR_ROUTES) == parse_bird_advertised(BIRD_ROUTES) == expected
    assert parse_bird_advertised(BIRD_ROUTES.replace("BGP.med", "bgp_med")) == expected


HALVES = {"::/1": 70, "8000::/1": 70}


@pytest.mark.parametrize(
    ("neighbours", "code"),
    [
        ([{"::/1": 70}, {"8000::/1": 70}], None),
        ([{}, None], None),
        ([], None),
        ([{"::/1": 70}], "prefix_not_announced"),
        ([{"2001:db8::1/128": 0}], "nothing_announced"),
        ([{"::/1": 70, "8000::/1": None}], "metric_not_announced"),
    ],
)
def test_only_a_lasting_difference_in_the_exports_is_reported(neighbours, code):
    check = ExportCheck("lan", 6, list(HALVES))
    for _ in range(UNSENT_POLLS):
        assert (check.failure(), check.warning()) == (None, None)
        check.compare(HALVES, neighbours)
    found = check.failure() or check.warning()
    assert (found and found.code) == code
    failure = check.failure()
    check.compare({}, [{}])
    assert check.failure() == failure, "a withdrawal neither causes nor ends a failure"
    check.compare(HALVES, [{**HALVES}])
    assert not check.differs


def test_only_own_statements_change_and_a_new_metric_withdraws_nothing():
    state = parse_running_config(RUNNING)
    assert state == BgpdState("65000", {"192.0.2.0/24": 70}, frozenset({70}))
    assert commands_for(state, state.networks) == []
    commands = commands_for(state, {"192.0.2.0/24": 80})
    assert {"set metric 80", "network 192.0.2.0/24 route-map hafw-80"} <= set(commands)
    assert not [line for line in commands if line.startswith("no ")]
    assert "no network 192.0.2.0/24" in commands_for(state, {})
    assert "no route-map hafw-70" in commands_for(BgpdState("1", {}, state.route_maps), {})


def test_the_client_outlasts_a_bgpd_that_is_absent_hangs_and_refuses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    client, wanted = FrrNetworks("vty"), {"::/0": 9}

    def state():
        return bool(client.awaited), bool(client.error)

    def answer(each, now):
        with server.accept()[0] as peer:
            asked = peer.recv(4096)
            for byte in each * asked.count(b"\0"):
                peer.send(bytes([byte]))
                client.update(wanted, now=now)
        return asked

    client.update(wanted, now=0)
    assert (state(), client.deadline) == ((False, False), RETRY_S)
    with socket.create_server("vty", family=socket.AF_UNIX) as server:
        server.settimeout(5)
        client.update(wanted, now=1)
        with server.accept()[0]:
            assert state() == (True, False)
            client.update(wanted, now=1 + ANSWER_S)
            assert state() == (False, False)
        for now, result in ((10, b"% No\0\0\0\2"), (20, OK)):
            client.update(wanted, now=now)
            answer(RUNNING.encode() + OK, now)
            assert b"network ::/0 route-map hafw-9\0" in answer(result, now)
            assert state() == (False, result != OK)


@pytest.mark.parametrize(
    ("running", "table", "wanted", "refreshes"),
    [
        pytest.param(WITH_LIST, summary(500, 500), {"192.0.2.0/24": 60}, 1, id="takeover"),
        pytest.param(WITH_LIST, summary(500, 501), {"192.0.2.0/24": 60}, 0, id="large table"),
        pytest.param(WITH_LIST, '{"ipv4Unicast": {}}', {"192.0.2.0/24": 60}, 0, id="no size"),
        pytest.param(WITH_LIST, summary(5, 5), {"192.0.2.0/24": 90}, 0, id="worse metric"),
        pytest.param(WITH_LIST, summary(5, 5), {"::/0": 60}, 0, id="new prefix"),
        pytest.param(RUNNING, summary(5, 5), {"192.0.2.0/24": 60}, 0, id="no list"),
    ],
)
def test_only_a_takeover_with_a_small_table_causes_a_refresh(
    tmp_path, monkeypatch, running, table, wanted, refreshes
):
    monkeypatch.chdir(tmp_path)
    client = FrrNetworks("vty")
    answers = {"show running-config": running, "show bgp summary json": table}
    asked = []
    with socket.create_server("vty", family=socket.AF_UNIX) as server:
        server.settimeout(5)
        for metrics in ({"192.0.2.0/24": 70}, wanted):
            client.update(metrics, now=0)
            while client.awaited:
                with server.accept()[0] as peer:
                    for command in peer.recv(4096).decode().split("\0")[:-1]:
                        asked.append(command)
                        peer.sendall(answers.get(command, "").encode() + OK)
                    client.update(metrics, now=0)
    edits = [command.split()[0] for command in asked if "hafw-refresh" in command]
    assert edits == ["bgp", "no"] * refreshes
    assert not client.error


def test_statements_that_write_memory_has_saved_are_reported(tmp_path, monkeypatch):
    file = tmp_path / "frr.conf"
    monkeypatch.setattr(routing_daemon, "FRR_FILES", (str(file), str(tmp_path / "missing")))
    file.write_text("router bgp 65001\n  network 10.9.0.0/24\n")
    assert routing_daemon.saved_announcements() == []
    file.write_text("router bgp 65001\n  network 10.9.0.0/24 route-map hafw-100\n")
    assert [found.code for found in routing_daemon.saved_announcements()] == [
        "announcements_saved"
    ]

"""Test how the endpoints of WireGuard peers are passed on to the next ACTIVE node."""

from hafw.features.tunnels.endpoints import (
    PEERS_MAX,
    REPORTED_MAX,
    REPORTED_TIMES,
    EndpointTable,
    read_peers,
    taken_over,
    with_endpoints,
)
from hafw.status.report import PeerEndpoint

CONFIGURATION = """[Interface]
ListenPort = 51820
PrivateKey = secret=

[Peer]
PublicKey = roaming=
AllowedIPs = 10.77.0.2/32

[Peer]
PublicKey = site=
PresharedKey = more=
AllowedIPs = 10.78.0.0/24, fd78::/64
Endpoint = 203.0.113.9:51820
PersistentKeepalive = 25

[Peer]
PublicKey = unheard=
AllowedIPs = 10.79.0.0/24
Endpoint = [2001:db8::9]:51820
"""


def peer(number, port=1):
    return PeerEndpoint("vpn", f"key{number:05}=", f"192.0.2.1:{port}", live=True)


def test_a_hafwd_that_starts_anew_cuts_no_session():
    one, both = frozenset({1}), frozenset({1, 2})
    assert taken_over(None, both) == frozenset()
    assert taken_over(one, both) == {2}
    assert taken_over(both, one) == frozenset()


def test_peers_are_read_from_two_lists_of_wg():
    endpoints = "a=\t192.0.2.1:5\nb=\t(none)\nc=\t[2001:db8::1]:6\nd=\t192.0.2.2:7\n"
    handshakes = "a=\t1000\nb=\t0\nc=\t0\nd=\t700\n"
    assert read_peers("vpn", endpoints, handshakes, now_s=1001.5) == [
        PeerEndpoint("vpn", "a=", "192.0.2.1:5", live=True),
        PeerEndpoint("vpn", "c=", "[2001:db8::1]:6", live=False),
        PeerEndpoint("vpn", "d=", "192.0.2.2:7", live=False),
    ]


def test_a_configuration_gets_the_last_endpoints_and_says_whom_to_call():
    known = {
        "roaming=": PeerEndpoint("vpn", "roaming=", "198.51.100.7:4242", live=True),
        "site=": PeerEndpoint("vpn", "site=", "203.0.113.10:51820", live=True),
    }
    made, silent = with_endpoints(CONFIGURATION, known)
    assert silent == ["roaming="], "the site is called by its own keepalive"
    wanted = CONFIGURATION.replace(
        "PublicKey = roaming=\n", "PublicKey = roaming=\nEndpoint = 198.51.100.7:4242\n"
    ).replace("Endpoint = 203.0.113.9:51820\n", "")
    wanted = wanted.replace("= site=\n", "= site=\nEndpoint = 203.0.113.10:51820\n")
    assert made == wanted
    assert with_endpoints(CONFIGURATION, {}) == (CONFIGURATION, [])


def told_to(memory, other, reports, sent):
    """Generate `reports` reports from `memory`, and deliver every `sent`th one to `other`."""
    for number in range(reports):
        report = memory.told()
        assert len(report) <= REPORTED_MAX
        if number % sent == 0:
            other.heard(report)


def test_many_peers_are_told_by_turns_and_news_first():
    active, backup = EndpointTable(), EndpointTable()
    peers = [peer(number) for number in range(5 * REPORTED_MAX)]
    active.seen(peers)
    told_to(active, backup, 5 * REPORTED_TIMES, sent=2)
    assert backup.known("vpn") == {each.key: each for each in peers}
    moved = peer(3 * REPORTED_MAX + 7, port=99)
    active.seen([*peers[: 3 * REPORTED_MAX + 7], moved, *peers[3 * REPORTED_MAX + 8 :]])
    assert moved in active.told()
    active.fall_silent()
    assert active.told() == []
    assert active.count == len(peers)


def test_what_is_known_is_bounded_and_of_one_device():
    memory = EndpointTable()
    memory.heard(peer(number) for number in range(PEERS_MAX + 10))
    assert memory.count == PEERS_MAX
    assert peer(PEERS_MAX + 9).key in memory.known("vpn")
    assert memory.known("other") == {}


def test_a_peer_that_was_learnt_as_backup_is_reported_after_a_takeover():
    """The former holder may have rebooted, and needs the address for the next failover."""
    roaming = PeerEndpoint("vpn", "key", "198.51.100.7:51821", True)
    table = EndpointTable()
    table.heard([roaming])
    table.seen([roaming])
    assert table.told() == [roaming]

"""Test which paths a datagram takes, both over links and when a segment replaces them."""

import socket
from typing import cast

import pytest

from hafw.config.load import load_cluster
from sync.peers.detour import segment_name
from sync.peers.transport import Transport
from tests.support.config_edits import DMZ, edited
from tests.support.paths import ROOT

CONFIG = load_cluster(ROOT / "hafw/lab/cluster.yaml")
PEER = CONFIG.nodes["gw2"].id
LAN, WAN = segment_name("lan"), segment_name("wan")


class Wire:
    """A fake socket for one path, which records the path's name for each datagram sent."""

    def __init__(self, name, went):
        self.name, self.went = name, went

    def sendto(self, datagram, _flags, address):
        assert address[1] == CONFIG.sync.port
        self.went.append(self.name)
        return len(datagram)

    def close(self):
        self.went.append(f"closed {self.name}")


class Ways:
    """The transport of gw1, with a fake socket on every path."""

    def __init__(self):
        self.transport = Transport(CONFIG, "gw1")
        self.went: list[str] = []
        for link in self.transport._links:
            link.own = cast(socket.socket, Wire(link.name, self.went))
        self.transport._update_destinations()

    def shut(self, name):
        for link in self.transport._links:
            if link.name == name:
                link.own = None
        self.transport._update_destinations()

    def unicast(self, attempt=0):
        self.went.clear()
        self.transport.unicast(PEER, b"x", attempt=attempt)
        return list(self.went)

    def everywhere(self):
        self.went.clear()
        self.transport.unicast_everywhere(PEER, b"x")
        return set(self.went)

    def to_all(self):
        self.went.clear()
        self.transport.to_all(b"x")
        return list(self.went)

    def asked(self):
        return [name for name, _, _ in self.transport.addresses_to(PEER)]


@pytest.fixture
def ways():
    return Ways()


def test_segments_carry_nothing_while_links_reach_the_peer(ways):
    links = ways.transport.shared[PEER]
    assert links
    assert set(ways.transport.segments[PEER]) == {LAN, WAN}
    assert ways.everywhere() == set(links)
    assert ways.asked() == ways.to_all() == links
    assert [ways.unicast(n) for n in range(len(links))] == [[name] for name in links]


def test_a_segment_that_stands_in_carries_everything_for_the_peer(ways):
    links = ways.transport.shared[PEER]
    ways.transport.set_detours({PEER: WAN})
    assert ways.unicast() == [links[0], WAN], "the links are tried all the time"
    assert ways.asked() == [WAN]
    assert sorted(ways.to_all()) == sorted([*links, WAN])
    assert ways.everywhere() == {*links, LAN, WAN}
    for name in links:
        ways.shut(name)
    assert ways.unicast() == [WAN]
    ways.transport.set_detours({})
    assert ways.unicast() == []
    assert ways.transport.counters["send_no_link"] == 1


def test_a_peer_that_no_segment_reaches_is_still_asked_over_all(ways):
    links = ways.transport.shared[PEER]
    ways.transport.set_detours({PEER: ""})
    assert ways.unicast() == links[:1]
    assert ways.asked() == ways.to_all() == links
    assert ways.everywhere() == {*links, LAN, WAN}


def test_other_segments_keep_their_sockets_when_one_comes_or_goes(ways):
    transport, links = ways.transport, ways.transport.shared[PEER]
    transport.set_detours({PEER: WAN})
    transport.use_segments(edited(DMZ), "gw1")
    assert transport.segments[PEER] == [segment_name("dmz"), LAN, WAN]
    assert (ways.went, transport.generation) == ([], 0)
    assert ways.to_all() == [*links, WAN]
    ways.went.clear()
    transport.use_segments(edited({"quiet_segments": ["wan"]}), "gw1")
    assert ways.went == [f"closed {WAN}"]
    assert transport.generation
    assert ways.to_all() == ways.asked() == links

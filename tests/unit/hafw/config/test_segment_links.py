"""Test the rules for a link that uses the interface of an Ethernet segment."""

import select
import socket
from collections import Counter
from contextlib import closing

import pytest

from cluster.leased.heartbeat_paths import PathPlan, plan_paths
from cluster.leased.sockets import LinkSockets
from hafw.base.errors import ConfigError
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.load import read_cluster
from hafw.config.segments import segment_paths
from sync.handoff.settings import HandoffSettings
from sync.peers.transport import Transport
from tests.support.small_office import TWO_PORTS, WITH_CABLE

GW2_LINK = "sync0: {device: lan0, address: 192.0.2.2/24}"
SECOND_LINK = '\n      sync1: {device: lan0, address: "2001:db8:1::2/64"}'
BALANCE = "    balance: syn-owner\n"
FALLBACK = "quorum: fallback\n"
REFUSED = {
    "needs the node's address there": TWO_PORTS.replace("192.0.2.2/24}", "192.0.2.7/24}"),
    "must be the device of segment lan": TWO_PORTS.replace(
        GW2_LINK, GW2_LINK.replace("lan0", "eth5")
    ),
    "already carries link sync0": TWO_PORTS.replace(GW2_LINK, GW2_LINK + SECOND_LINK),
    "already an address of gw2": TWO_PORTS.replace("192.0.2.9/", "192.0.2.2/"),
    "own address of wit": TWO_PORTS.replace("192.0.2.9/", "192.0.2.254/"),
    "lan0 is already the device": TWO_PORTS + "routed: {links: [sync0]}",
    "quiet_segments: cannot be combined": TWO_PORTS + "quiet_segments: [lan]",
    "segments: cannot be combined": TWO_PORTS + "routed: {segments: {wan: {}}}",
    "vrf: cannot be combined": TWO_PORTS + "vrf: true",
    "not on a segment's interface": TWO_PORTS + BALANCE,
    "such as a cable": TWO_PORTS + FALLBACK,
}


@pytest.mark.parametrize("message", REFUSED)
def test_an_unsupported_combination_is_refused(message):
    with pytest.raises(ConfigError, match=message):
        read_cluster(REFUSED[message])


def test_the_link_replaces_its_segment_as_a_path_and_carries_only_unicast():
    config = read_cluster(TWO_PORTS)
    paths = [(path.name, path.unicast_from) for path in plan_paths(config, "gw1")]
    assert paths == [("sync0", "192.0.2.1"), ("wan", "")]
    assert [path.segment for path in segment_paths(config, "gw1")] == ["wan"]
    assert Transport(config, "gw1").unicast_links == ["sync0"]


def test_flows_are_handed_off_only_over_the_cable():
    settings = HandoffSettings(read_cluster(WITH_CABLE + BALANCE), "gw1", "main")
    assert (list(settings.links), settings.peers) == (["cable"], {2: ["cable"]})


def test_only_the_cable_shows_that_a_peer_with_another_key_is_alive():
    plans = plan_paths(read_cluster(WITH_CABLE + FALLBACK), "gw1")
    sockets = LinkSockets(plans, multicast="224.0.0.141", port=7410, counters=Counter())
    assert sockets.could_be_forged("sync0", "bad_tag")
    assert not sockets.could_be_forged("cable", "bad_tag")
    assert not sockets.could_be_forged("wan", "malformed")


def test_a_running_link_admits_the_new_address_of_a_peer_instead_of_the_old_one():
    def plans(peer):
        own = "127.0.0.1"
        return [PathPlan("sync0", "lo", {9: peer}, link=True, unicast_from=own, on_segment=True)]

    sockets = LinkSockets(plans("127.0.0.9"), multicast="224.0.0.141", port=0, counters=Counter())
    with closing(sockets):
        sockets.check(0)
        sockets.use(plans("127.0.0.19"))
        sockets.check(0)
        [descriptor] = sockets.link_fds()
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_DGRAM) as link:
            target = link.getsockname()
        for source in ("127.0.0.9", "127.0.0.19"):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
                peer.bind((source, 0))
                peer.sendto(source.encode(), target)
        select.select([descriptor], [], [], 5)
        assert sockets.receive([descriptor]) == [(b"127.0.0.19", "sync0")]


def test_a_segment_cannot_join_the_interface_of_a_running_link():
    lines = [line for line in TWO_PORTS.splitlines(keepends=True) if " lan: " not in line]
    changes = compare_configs(read_cluster("".join(lines)), read_cluster(TWO_PORTS))
    assert overall_effect(changes) is Effect.REFUSED

"""Test which packets and rules the kernel reports to `hafwctl log`, in IPv4 and IPv6."""

from contextlib import closing

import pytest

from hafw.base.errors import StateError
from hafw.features.operations import packet_reader
from hafw.features.operations.packet_reader import PacketReader
from hafw.kernel.netns import entered
from hafw.policy.compiler import log_points
from tests.support.policy_namespaces import OWN_LAN, VIP_LAN, datagram
from tests.support.policy_packets import load, passing, udp
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]
both = pytest.mark.parametrize("family", [4, 6])
NAMES = "services: {one: {udp: 1}, two: {udp: 2}, three: {udp: 3}, four: {udp: 4}}\n"


@pytest.fixture(autouse=True)
def _in_the_gateway(site, monkeypatch):
    monkeypatch.setattr(packet_reader, "node_namespace", lambda *_: entered(site.gateway))


def reported(site, packets, count):
    """Send packets, and return those that pass and the first `count` UDP packets reported."""
    events = []

    def complete():
        events.extend(event for event in reader.read() if event.protocol == "udp")
        return len(events) >= count

    with closing(PacketReader("gw1")) as reader:
        passed = passing(site, packets)
        wait_for(lambda: f"{count} packets, not {events}", complete)
    return passed, sorted(events, key=lambda event: event.sport)


def to(family, address):
    source = udp(family, 9)
    port = int.from_bytes(source[3][:2])
    return source[0], address, 17, datagram(family, source[0], address, port, 9, b"")


@both
def test_each_refusal_is_reported_once_with_its_rule(site, family):
    load(site, NAMES + """
log_refused: true
rules:
- {services: one, action: drop, comment: "costs $5, é"}
- {services: two, action: reject, log: true}
- {services: three, action: accept, log: {rate: 1/day}}
- {services: four, action: accept}
""")  # fmt: skip
    packets = [udp(family, port) for port in (4, 1, 2, 3, 3, 3, 5)]
    packets += [to(family, OWN_LAN[family]), to(family, VIP_LAN[family])]
    passed, events = reported(site, packets, 8)
    assert passed == [0, 3, 4, 5]
    assert [(event.action, event.rule, event.dport) for event in events] == [
        ("drop", "rules.0", 1),
        ("reject", "rules.1", 2),
        *[("log", "rules.2", 3)] * 3,
        ("drop", "forward_refused", 5),
        ("drop", "input_refused", 9),
        ("drop", "vip_refused", 9),
    ]
    first = events[0]
    assert (first.comment, first.src, first.dst) == ("costs $5, é", *packets[1][:2])
    assert (first.in_device, first.out_device) == ("hv1-lan", "wan0")


@both
@pytest.mark.parametrize("more", ["", "services: one, destination: {}, "], ids=["host", "three"])
def test_a_rule_in_a_verdict_map_is_named(site, family, more):
    more = more.format("198.51.100.0/24" if family == 4 else '"2001:db8:2::/64"')
    actions = ("accept", "drop", "reject")
    rule = '- {{source: "{}", {}action: {}, comment: host {}}}\n'.format
    rules = [rule(udp(family, 1, 20 + n)[0], more, actions[n % 3], n) for n in range(30)]
    load(site, NAMES + "rules:\n" + "".join(rules))
    assert "@rules_map_0" in site.nft("list table inet hafw_policy")
    passed, events = reported(site, [udp(family, 1, 20 + n) for n in (3, 4, 5)], 2)
    assert passed == [0]
    assert [(event.action, event.rule, event.comment) for event in events] == [
        ("drop", "rules.4", "host 4"),
        ("reject", "rules.5", "host 5"),
    ]


def test_a_reader_outlasts_a_load_and_excludes_a_second_one(site):
    load(site, "")
    with closing(PacketReader("gw1")) as reader:
        with pytest.raises(StateError, match=str(log_points.GROUP)):
            PacketReader("gw1")
        load(site, "")
        site.nft("add element inet hafw_state blocked4 { 192.0.2.66 timeout 1h }")
        assert passing(site, [udp(4, 1, 66)]) == []
        wait_for("the packet", lambda: "blocked" in [event.rule for event in reader.read()])


def test_a_kernel_that_refuses_log_points_still_gets_its_policy(site, monkeypatch):
    monkeypatch.setattr(log_points, "_log", lambda _prefix: {"counter": "no_such_counter"})
    load(site, NAMES + "rules: [{services: one, action: accept}]")
    assert passing(site, [udp(4, 1), udp(4, 2)]) == [0]
    with pytest.raises(StateError, match="nfnetlink_log"):
        PacketReader("gw1")

"""Test the rules of `own_mac`, its table of addresses, and the report of outdated hosts."""

from collections import Counter

import pytest
from msgspec.structs import replace
from pydantic import ValidationError

from cluster.gate.own_mac import address_owners
from hafw.base.ipc.messages import Placement
from hafw.config.attraction import attraction_method, group_interfaces
from hafw.config.attraction.observed import combine
from hafw.features.network.relayed_traffic import PAUSE_POLLS, WARNING_POLLS, StaleHosts
from hafw.features.network.segment_options import RESULTS_FILE, OwnMacTrials
from hafw.kernel.counters import ReceivedFrames
from hafw.kernel.device_list import AddressState, DeviceState
from hafw.revisions.switch import changes_faults
from hafw.runtime.component import LeasedPolled
from tests.support.config_edits import BASE, SECOND, edited
from tests.support.node_facts import leased

LAN = {"groups.main.own_mac": ["lan"]}
ON_WAN = SECOND | {"vips": {"wan": ["198.51.100.253"]}}
LINK_ON_LAN = {
    f"nodes.{node}.links.sync1": {"device": "lan0", "address": f"192.0.2.{number}/24"}
    for node, number in (("gw1", 1), ("gw2", 2), ("wit", 9))
}
ACCEPTED = {"acknowledged": [{"warning": "hosts_keep_old_mac", "reason": "an old printer"}]}


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ({"groups.main.own_mac": ["eth0"]}, "no VIP on segment eth0; it has VIPs on lan, wan"),
        ({"groups.main.own_mac": ["lan", "lan"]}, "listed twice"),
        ({"groups.main.own_mac": True}, "list"),
        ({"groups.main.send_from_virtual_mac": ["lan"]}, "choose one MAC"),
        ({"groups.main.own_next_hop": ["lan"]}, "remove lan from own_next_hop"),
        ({"groups.main.balance": "syn-owner"}, "remove own_mac or balance"),
        ({"groups.second": SECOND}, "group second uses lan too"),
        ({"groups.second": ON_WAN | {"own_next_hop": ["lan"]}}, "group second uses lan too"),
        (LINK_ON_LAN | {"groups.second": ON_WAN | {"balance": "syn-owner"}}, "from other MACs"),
        ({"routed.segments.lan": {}}, "lan is routed"),
    ],
)
def test_unsupported_combinations_are_refused(edit, message):
    with pytest.raises(ValidationError, match=message):
        edited(LAN, edit)


@pytest.mark.parametrize(
    "edit",
    [
        LINK_ON_LAN,
        {"groups.second": ON_WAN},
        {"routed.segments.wan": {}},
        {"groups.main.send_from_virtual_mac": ["wan"]},
    ],
)
def test_the_mode_concerns_only_its_segment(edit):
    config = edited(LAN, edit)
    interfaces = group_interfaces(config, "gw1")
    assert [interface.name for interface in interfaces if interface.own_mac] == ["hv1-lan"]
    assert "own MAC on lan" in attraction_method(config, "main").summary()


def test_an_unset_key_changes_no_hash():
    assert "own_mac" not in BASE["groups"]["main"]


def test_only_addresses_that_never_move_bypass_the_gate():
    def device(name, *addresses, vrf_index=0):
        states = tuple(AddressState(address, True) for address in addresses)
        return DeviceState(name, 5, True, "", "", "", 0, states, vrf_index)

    moving = {
        "devices.dsl": {"device": "ppp*", "group": "main"},
        "groups.main.addresses": [{"address": "10.8.0.1/32"}],
    }
    config = edited(LAN, moving)
    devices = [
        device("lan0", "192.0.2.77/24", "fe80::7/64"),
        device("lo", "10.9.0.1/32", "10.8.0.1/32", "198.51.100.254/32"),
        device("ppp0", "100.64.0.2/32"),
        device("mgmt0", "10.10.0.1/24", vrf_index=9),
    ]
    owners = address_owners(config, "gw1", group_interfaces(config, "gw1")[0], devices)
    assert {str(address): owner.name for address, owner in owners.items()} == {
        **dict.fromkeys(["192.0.2.1", "2001:db8:1::1", "192.0.2.77", "10.9.0.1"], "NODE"),
        **dict.fromkeys(["192.0.2.2", "2001:db8:1::2"], "PEER"),
        **dict.fromkeys(["192.0.2.254", "2001:db8:1::fe", "fe80::200:5eff:fe00:101"], "GROUP"),
    }


@pytest.mark.parametrize(
    ("drained", "edit", "holds_up"), [([], {}, False), ([1], {}, True), ([1], ACCEPTED, False)]
)
def test_outdated_hosts_are_reported_and_hold_up_only_a_drain(drained, edit, holds_up):
    sent = Counter[tuple[int, str]]()
    hosts = StaleHosts(edited(LAN, edit), "gw1", lambda: sent, lambda: Placement({}, drained, []))
    status = leased("gw1")
    status = replace(status, groups=[replace(status.groups[0], holder_id=2)])

    def poll(count, packets):
        for _ in range(count):
            sent[1, "lan"] += packets
            hosts.on_event(LeasedPolled(status))
        codes = [condition.code for condition in hosts.conditions()]
        return bool(combine(hosts.observations()).astray), codes

    assert poll(WARNING_POLLS, 1) == (holds_up, [])
    assert poll(1, 1) == (holds_up, ["hosts_keep_old_mac"])
    assert poll(PAUSE_POLLS, 0) == (False, [])


def test_the_lease_daemon_takes_a_change_of_own_mac_before_the_faults_change():
    assert changes_faults(edited({}), edited(LAN))
    assert changes_faults(edited(LAN), edited({}))
    assert not changes_faults(edited(LAN), edited(LAN, ACCEPTED))


class Trials:
    """The trials of gw1 on the LAN, with counters that the test advances."""

    def __init__(self, lib, edit=LAN):
        self.sent = Counter[tuple[int, str]]()
        self.frames = Counter[str]()
        self.component = OwnMacTrials(edited(edit), "gw1", lambda: self.sent, lib, self.received)

    def received(self):
        return {name: ReceivedFrames(count, count) for name, count in self.frames.items()}

    def poll(self, count, holder, *, traffic=0, relayed=0, port=1):
        """Let some seconds pass with these frames in each, and return the result."""
        status = leased("gw1")
        status = replace(status, groups=[replace(status.groups[0], holder_id=holder)])
        for _ in range(count):
            self.sent[1, "lan"] += relayed
            self.frames.update({"hv1-lan": traffic, "lan0": port})
            self.component.on_event(LeasedPolled(status))
        return combine(self.component.observations()).hosts.get("lan")

    def switch_over(self, *, traffic=50, **after):
        self.poll(10, 1, traffic=traffic)
        return self.poll(WARNING_POLLS + 1, 2, **after)


def test_outdated_hosts_are_remembered_until_they_have_followed_a_move(tmp_path):
    trials = Trials(tmp_path)
    assert trials.switch_over(relayed=9) == "stale"
    assert trials.poll(60, 1, traffic=50) == "stale"
    trials = Trials(tmp_path)  # The gateway has rebooted.
    assert trials.poll(60, 2) == "stale"
    assert trials.switch_over(traffic=4) == "stale"
    assert trials.switch_over(port=0) == "stale"
    trials.poll(10, 1, traffic=50)
    trials.poll(5, 2, relayed=9)
    assert trials.poll(60, 2) == "stale"
    assert trials.switch_over() == "followed"
    assert Trials(tmp_path).poll(1, 2) == "followed"


def test_packets_in_flight_do_not_spoil_a_trial_but_later_ones_do(tmp_path):
    trials = Trials(tmp_path)
    trials.poll(10, 1, traffic=50)
    assert trials.poll(2, 2, relayed=3) is None
    assert trials.poll(WARNING_POLLS, 2) == "followed"
    trials.poll(10, 1, traffic=50)
    trials.poll(10, 2)
    assert trials.poll(1, 2, relayed=1) == "late"


def test_results_end_with_own_mac_and_a_damaged_file_has_none(tmp_path):
    assert Trials(tmp_path).switch_over(relayed=9) == "stale"
    assert Trials(tmp_path, {}).poll(1, 1) is None
    assert Trials(tmp_path).poll(1, 1) is None
    (tmp_path / RESULTS_FILE).write_bytes(b'{"lan": \xff')
    assert Trials(tmp_path).poll(1, 1) is None

"""Test the reach of VIPs and spare MACs with real cores, on a model of a switch with filters."""

import random
from collections import deque
from ipaddress import ip_address

import msgspec
import pytest

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.config.probe_paths import reach_targets, spare_mac
from hafw.config.self_test import SelfTestConfig
from hafw.features.selftest.contract import REACH_FILE, ReachReport, read_reach, write_reach
from hafw.features.selftest.core import SERVED_MAX, EffectFailed, HostRead, Port, TermsRead
from hafw.features.selftest.reach import (
    BROADCAST,
    AnswerTapped,
    MarkerTapped,
    ReachMessageReceived,
    ReachTest,
    ResolveAddress,
    SendMarker,
    SendReachMessage,
)
from hafw.features.selftest.standing import group_standing
from hafw.features.selftest.wire import ReachInvite, ReachQuery, parse_marker
from tests.support.arp_budgets import simulated_budget
from tests.support.own_lab import FOLDER

VIRTUAL_MAC = "00:00:5e:00:01:01"
HOST = ip_address("192.0.2.10")
REFUSED = {"self_test_mac_refused"}
DIRECTIONS = pytest.mark.parametrize("direction", ["sources", "destinations"])


def own_mac(name):
    return f"02:00:00:00:00:0{name[-1]}"


class Switch:
    """Gateways on a switch whose LAN has `faults`.

    The group moves to a gateway with fewer faults once the holder's have settled.
    """

    def __init__(self, file="cluster.yaml", group=None, is_veth=False, faults=(), **section):
        self.is_veth = is_veth
        cluster = load_cluster(FOLDER / file)
        main = cluster.groups["main"].model_copy(update=group or {})
        test = SelfTestConfig(enabled=True, **section)
        self.cluster = cluster.model_copy(update={"self_test": test, "groups": {"main": main}})
        self.names = main.order
        self.targets = {name: reach_targets(self.cluster, name) for name in self.names}
        self.rng = random.Random(1)
        self.now = self.loss = self.held_since = self.best_at = 0.0
        self.holder = "gw1"
        self.term = 1
        self.faults: set[tuple[object, ...]] = set(faults)
        self.neighbours = {name: [HOST] for name in self.names}
        self.locked_until: float | None = None
        """From when an announcement moves the virtual MAC, if the LAN has it at its old port."""
        self.late_frames = 0
        """How many more frames of that MAC the LAN drops after the announcement."""
        self.sources = set()
        self.ever = set()
        self.frozen_until = dict.fromkeys(self.names, 0.0)
        self.queues: dict[str, deque[object]] = {name: deque() for name in self.names}
        self.cores = {}
        for name in self.names:
            self.restart(name)
        self.run(1)

    def restart(self, name, earlier=None):
        if earlier is None:
            earlier = self.cores[name].report() if name in self.cores else ReachReport()
        self.cores[name] = ReachTest(
            self.cluster,
            name,
            lambda: self.rng.randrange(1, 1 << 31),
            lambda _: self.neighbours[name],
            msgspec.json.decode(msgspec.json.encode(earlier), type=ReachReport),
            simulated_budget(lambda: self.now).take,
        )
        ports = dict.fromkeys(("lan", "wan"), Port(own_mac(name), 1500, self.is_veth))
        self.queues[name].append(HostRead(ports))

    def move(self, name):
        self.holder = name
        self.term += 1
        self.held_since = self.best_at = self.now

    def standing(self, name):
        term = self.term if name == self.holder else 0
        report = self.cores[name].report()
        held_s = self.now - self.held_since
        return group_standing(report, self.targets[name], "main", term=term, held_s=held_s)

    def codes(self, name):
        standing = self.standing(name)
        return {condition.code for condition in standing.refusals + standing.alarms}

    def run(self, seconds):
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            awake = [name for name in self.names if self.frozen_until[name] <= self.now]
            for name in awake:
                terms = {"main": self.term} if name == self.holder else {}
                self.cores[name].handle(TermsRead(terms), now=self.now)
            for name in awake * 2:
                core = self.cores[name]
                while self.queues[name]:
                    self._carry_out(name, core.handle(self.queues[name].popleft(), now=self.now))
                self._carry_out(name, core.tick(now=self.now))
                assert core.deadline() > self.now
            self._place_group()

    def _place_group(self):
        standings = {name: self.standing(name) for name in self.names}
        for standing in standings.values():
            self.ever.update(standing.refusals + standing.alarms)
        best = min(self.names, key=lambda name: len(standings[name].faults))
        if len(standings[best].faults) == len(standings[self.holder].faults):
            self.best_at = self.now
        elif self.now - self.best_at >= standings[self.holder].settle_ms / 1000:
            self.move(best)

    def _carry_out(self, name, effects):
        for effect in effects:
            match effect:
                case SendReachMessage(peer, message):
                    self.queues[peer] += [ReachMessageReceived(name, message)] * 2
                case SendMarker(_, interface, from_mac, to_mac, packet):
                    assert (from_mac == VIRTUAL_MAC) == interface.startswith("hv1-"), "ungated"
                    device = "lan0" if "lan" in interface else "wan0"
                    marker = parse_marker(packet)
                    assert marker
                    for other in self.names:
                        if other != name and self._passes(device, name, other, from_mac, to_mac):
                            self.queues[other].append(MarkerTapped(device, *marker))
                case ResolveAddress():
                    self._resolve(name, effect)

    def _resolve(self, name, request):
        address = request.address
        device = "lan0" if "lan" in request.interface else "wan0"
        is_announcement = device == "lan0" and request.source == address
        if is_announcement and self.locked_until is not None and self.now >= self.locked_until:
            self.locked_until = None
        is_vip = address.packed[-1] == 254
        owner = self.holder if is_vip else f"gw{address.packed[-1] % 100}"
        is_virtual = is_vip and device[:-1] not in self.cluster.groups["main"].own_mac
        mac = VIRTUAL_MAC if is_virtual else own_mac(owner)
        if is_vip and device == "lan0" and ("inspection", address.version) in self.faults:
            return
        if owner == name:
            return
        is_asked = self._passes(device, name, owner, request.from_mac, BROADCAST)
        if is_asked and self._passes(device, owner, name, mac, request.from_mac):
            self.queues[name].append(AnswerTapped(device, request.from_mac, address, mac))

    def _passes(self, device, sender, receiver, from_mac, to_mac):
        self.sources.add((device, from_mac))
        is_virtual = device == "lan0" and VIRTUAL_MAC in (from_mac, to_mac)
        if is_virtual and self.locked_until is not None:
            return False
        if is_virtual and self.late_frames:
            self.late_frames -= 1
            return False
        drops: set[tuple[object, ...]] = {("cut", sender), ("cut", receiver), ("stolen", to_mac)}
        drops |= {("denied", sender, from_mac), ("pruned", receiver, from_mac)}
        drops.add(("intercepted", from_mac, to_mac))
        if from_mac != own_mac(sender):
            drops.add(("sources", sender))
        if to_mac not in (BROADCAST, own_mac(receiver)):
            drops.add(("destinations", receiver))
            if to_mac != VIRTUAL_MAC and (device, to_mac) not in self.cores[receiver].extra_macs():
                return False
            if (device, to_mac) not in self.sources:
                drops.add(("no flooding",))
        return not (device == "lan0" and drops & self.faults) and self.rng.random() >= self.loss


@DIRECTIONS
def test_a_veth_is_probed_unasked_until_it_passes_and_is_never_blamed(direction):
    switch = Switch(is_veth=True, faults={(direction, "gw2")})
    switch.run(30)
    assert switch.standing("gw2").foreign_mac == {"wan": "proven"}
    assert not switch.ever
    switch.faults.clear()
    switch.run(6)
    assert switch.standing("gw2").foreign_mac == {"lan": "proven", "wan": "proven"}
    switch.sources.clear()
    switch.run(6)
    assert {mac for _, mac in switch.sources} == {VIRTUAL_MAC, own_mac("gw2")}


def test_each_term_is_confirmed_again_and_no_spare_mac_appears_unasked():
    switch = Switch()
    for name in ("gw2", "gw1"):
        switch.move(name)
        assert switch.standing(name).reach == "pending"
        assert switch.standing(name).astray
        switch.run(0.6)
        assert switch.standing(name)[:3] == ("confirmed", "", {"lan": "proven", "wan": "proven"})
    assert switch.standing("gw2")[:3] == ("", "", {})
    assert {mac for _, mac in switch.sources} == {VIRTUAL_MAC, own_mac("gw1"), own_mac("gw2")}
    assert not any(core.needs_tap() for core in switch.cores.values())


@pytest.mark.parametrize("lock_s", [0, 2, 5])
@pytest.mark.parametrize("late_frames", range(7))
def test_a_switch_that_keeps_the_mac_at_its_old_port_is_outwaited_and_named(lock_s, late_frames):
    switch = Switch()
    switch.move("gw2")
    switch.late_frames = late_frames
    switch.locked_until = switch.now + lock_s
    switch.run(1.5)
    assert not lock_s or "switch" in switch.standing("gw2").astray
    switch.run(10)
    assert (switch.holder, switch.standing("gw2").reach, switch.ever) == (
        "gw2",
        "confirmed",
        set(),
    )
    [note] = switch.cores["gw2"].notes()
    assert (note.code, note.fields["segment"]) == ("self_test_switch_waited", "lan")


def test_a_switch_that_never_follows_makes_the_holder_give_back():
    switch = Switch()
    switch.move("gw2")
    switch.locked_until = switch.now + 100
    switch.run(11)
    assert (switch.holder, switch.codes("gw2")) == ("gw1", REFUSED)


def test_a_source_filter_on_all_ports_is_named_until_its_repair():
    switch = Switch()
    switch.faults = {("sources", "gw1"), ("sources", "gw2")}
    switch.run(15)
    assert (switch.codes("gw1"), switch.standing("gw1").reach) == (REFUSED, "failed")
    switch.faults.clear()
    switch.run(2)
    assert (switch.codes("gw1"), switch.codes("gw2"), switch.term) == (set(), set(), 1)


@DIRECTIONS
def test_a_new_holder_gives_the_group_back_and_remembers_why(direction):
    switch = Switch()
    switch.faults = {(direction, "gw2")}
    switch.move("gw2")
    switch.run(7)
    assert switch.holder == "gw1"
    switch.restart("gw2")
    switch.faults.clear()
    switch.run(30)
    assert (switch.term, list(switch.standing("gw2").faults)) == (3, ["lan"])
    switch.move("gw2")
    switch.run(15)
    assert (switch.holder, switch.codes("gw2")) == ("gw2", set())


@DIRECTIONS
@pytest.mark.parametrize("spare", [False, True])
def test_gateways_that_all_refuse_try_at_most_once_each(direction, spare):
    switch = Switch("balanced-3.yaml", spare_mac=spare)
    switch.faults = {(direction, name) for name in switch.names}
    switch.move("gw2")
    switch.run(50)
    assert switch.term <= 4
    assert all(switch.codes(name) == REFUSED for name in switch.names)


@DIRECTIONS
def test_the_spare_mac_shows_a_filter_and_its_repair_on_a_backup(direction):
    switch = Switch(spare_mac=True)
    switch.faults = {(direction, "gw2")}
    switch.run(10)
    assert switch.standing("gw2").foreign_mac == {"lan": "refused", "wan": "proven"}
    assert (switch.codes("gw1"), switch.term) == (set(), 1)
    switch.move("gw2")
    switch.run(7)
    switch.faults.clear()
    switch.run(3)
    assert (switch.holder, switch.codes("gw2")) == ("gw1", set())


@pytest.mark.parametrize("is_repaired", [False, True])
def test_only_the_virtual_mac_proves_a_repair(is_repaired, tmp_path, monkeypatch):
    switch = Switch(spare_mac=True)
    switch.faults = {("sources", "gw2")}
    switch.run(10)
    switch.faults = set() if is_repaired else {("denied", "gw2", VIRTUAL_MAC)}
    switch.run(3)
    assert switch.standing("gw2").foreign_mac == {"lan": "doubtful", "wan": "proven"}

    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "run"))
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "lib"))
    paths = NodePaths("gw2")
    paths.run.mkdir(parents=True)
    paths.lib.mkdir(parents=True)
    write_reach(paths, switch.cores["gw2"].report())
    (paths.run / REACH_FILE).unlink()  # The gateway reboots.
    switch.restart("gw2", read_reach(paths))
    switch.run(3)
    assert switch.standing("gw2").foreign_mac == {"lan": "doubtful", "wan": "proven"}

    for holder in ("gw2", "gw1"):
        switch.move(holder)
        switch.run(8)
    assert switch.standing("gw2").foreign_mac["lan"] == ("proven" if is_repaired else "refused")


def test_a_proven_holder_leaves_a_new_source_filter_that_the_spare_mac_confirms():
    switch = Switch(spare_mac=True)
    switch.faults = {("sources", "gw1")}
    switch.run(12)
    assert switch.holder == "gw2"


def test_a_passing_spare_mac_does_not_excuse_a_refused_virtual_mac():
    switch = Switch(spare_mac=True)
    switch.faults = {("denied", "gw2", VIRTUAL_MAC)}
    switch.move("gw2")
    switch.run(10)
    switch.restart("gw2")
    switch.run(10)
    assert (switch.holder, switch.codes("gw2")) == ("gw1", REFUSED)


def test_a_refused_spare_mac_does_not_count_against_a_reached_holder():
    switch = Switch(spare_mac=True)
    switch.faults = {("denied", "gw1", spare_mac(switch.cluster, "gw1", "lan"))}
    switch.run(25)
    assert (switch.term, switch.ever) == (1, set())


@pytest.mark.parametrize(
    ("fault", "codes", "reach"),
    [
        (("stolen", VIRTUAL_MAC), {"self_test_group_mac"}, "failed"),
        (("intercepted", VIRTUAL_MAC, own_mac("gw1")), {"self_test_unresolved"}, "failed"),
        (("inspection", 4), {"self_test_unresolved"}, "failed"),
        (("inspection", 6), {"self_test_unresolved"}, "failed"),
        (("pruned", "gw1", VIRTUAL_MAC), set(), "confirmed"),
        (("cut", "gw1"), set(), "untested"),
    ],
)
def test_a_new_holder_stays_unless_its_port_is_shown_to_refuse(fault, codes, reach):
    switch = Switch(spare_mac=True)
    switch.faults = {fault, ("stolen", spare_mac(switch.cluster, "gw2", "lan"))}
    switch.move("gw2")
    switch.run(20)
    assert (switch.term, switch.codes("gw2"), switch.standing("gw2").reach) == (2, codes, reach)


def pruning_switch(file="cluster.yaml", **section):
    """Return a switch whose LAN has only gateways, with source pruning and further addresses."""
    switch = Switch(file, **section)
    switch.faults = {("pruned", name, VIRTUAL_MAC) for name in switch.names}
    for name in switch.names:
        others = [int(other[-1]) for other in switch.names if other != name]
        numbers = [100 + number for number in others] + others
        switch.neighbours[name] = [ip_address(f"192.0.2.{number}") for number in numbers]
    return switch


@pytest.mark.parametrize("file", ["cluster.yaml", "balanced-3.yaml"])
@pytest.mark.parametrize("spare", [False, True])
def test_pruning_cards_on_an_empty_segment_neither_blame_nor_confirm_a_port(file, spare):
    switch = pruning_switch(file, spare_mac=spare)
    switch.run(10)
    assert switch.standing("gw1").reach == "untested"
    switch.move("gw2")
    switch.run(7.5)
    for _ in range(30):
        assert switch.standing("gw2")[:2] == ("untested", "")
        switch.run(1)
    assert (switch.term, switch.ever) == (2, set())
    for name in ("gw1", "gw2"):
        assert switch.standing(name).foreign_mac["lan"] == ("proven" if spare else "inconclusive")
    switch.neighbours["gw2"] = [HOST]
    switch.run(6)
    assert switch.standing("gw2")[:3] == ("confirmed", "", {"lan": "proven", "wan": "proven"})


@pytest.mark.parametrize(
    ("direction", "knows_host", "spare"),
    [("sources", "gw1", False), ("sources", "gw2", False), ("sources", "", True),
     ("destinations", "", False)],
)  # fmt: skip
def test_any_evidence_shows_a_filter_beside_pruning_cards(direction, knows_host, spare):
    switch = pruning_switch(spare_mac=spare)
    if knows_host:
        switch.neighbours[knows_host] = [HOST]
    switch.faults.add((direction, "gw2"))
    switch.run(10 if spare else 0)
    switch.move("gw2")
    switch.run(7)
    assert (switch.holder, switch.codes("gw2"), switch.codes("gw1")) == ("gw1", REFUSED, set())


@pytest.mark.parametrize("rewritten", [[], ["lan", "wan"]])
def test_only_probes_from_an_unheard_virtual_mac_may_be_pruned(rewritten):
    switch = pruning_switch(group={"send_from_virtual_mac": rewritten})
    switch.run(6)
    core = switch.cores["gw1"]
    assert core.may_prune_probes("gw2", "lan") == bool(rewritten)
    assert not core.may_prune_probes("gw2", "wan")


def test_a_third_gateway_without_pruning_confirms_the_holder():
    switch = pruning_switch("balanced-3.yaml")
    switch.faults.remove(("pruned", "gw3", VIRTUAL_MAC))
    switch.move("gw2")
    switch.run(3)
    assert switch.standing("gw2").reach == "confirmed"


def test_a_port_is_not_proven_if_another_one_has_cut_its_diagnosis_short():
    switch = Switch(is_veth=True)
    switch.run(6)
    wan = frozenset(target for target in switch.targets["gw2"] if target[:2] == ("wan", "main"))
    switch.restart("gw2", msgspec.structs.replace(switch.cores["gw2"].report(), refused=wan))
    switch.queues["gw2"].append(HostRead({"lan": Port(own_mac("gw2"), 1500, True)}))
    assert switch.standing("gw2").foreign_mac == {"lan": "proven", "wan": "refused"}
    switch.faults = {("sources", "gw2")}
    switch.move("gw2")
    switch.run(0.5)
    switch.move("gw1")
    switch.run(1)
    assert switch.standing("gw2").foreign_mac == {"lan": "doubtful", "wan": "refused"}


def test_a_refusal_without_evidence_becomes_a_doubt():
    switch = pruning_switch()
    lan = frozenset(target for target in switch.targets["gw1"] if target.segment == "lan")
    switch.restart("gw1", ReachReport(refused=lan, doubted=lan))  # As 0.10.0 has left it.
    switch.run(5)
    assert (switch.codes("gw1"), switch.standing("gw1").foreign_mac["lan"]) == (set(), "doubtful")


def test_an_inconclusive_test_is_remembered_after_a_boot(tmp_path, monkeypatch):
    switch = pruning_switch()
    switch.run(10)
    switch.move("gw2")
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    monkeypatch.setattr(NodePaths, "run", tmp_path)
    paths = NodePaths("gw1")
    write_reach(paths, switch.cores["gw1"].report())
    (paths.run / REACH_FILE).unlink()
    switch.restart("gw1", read_reach(paths))
    switch.run(3)
    assert switch.standing("gw1").foreign_mac == {"lan": "inconclusive"}


def test_no_host_deposes_a_proven_holder_where_the_decoy_is_not_flooded():
    switch = Switch(spare_mac=True)
    spare = spare_mac(switch.cluster, "gw1", "lan")
    switch.faults = {("no flooding",), ("stolen", VIRTUAL_MAC), ("stolen", spare)}
    switch.restart("gw1")
    switch.run(25)
    assert (switch.term, switch.codes("gw1")) == (1, {"self_test_group_mac"})


@pytest.mark.parametrize(
    ("file", "reach"), [("cluster.yaml", "untested"), ("balanced-3.yaml", "confirmed")]
)
def test_a_silent_peer_is_no_evidence_and_another_one_is_asked(file, reach):
    switch = Switch(file, spare_mac=True)
    switch.frozen_until["gw1"] = 1000
    switch.move("gw2")
    switch.run(8)
    assert (switch.standing("gw2").reach, switch.ever) == (reach, set())


@pytest.mark.parametrize("name", ["gw1", "gw2"])
def test_an_overflowing_tap_is_no_evidence(name):
    switch = Switch()
    switch.faults = {("sources", "gw1")}
    for _ in range(200):
        switch.queues[name].append(EffectFailed())
        switch.run(0.1)
    assert not switch.ever


@pytest.mark.parametrize("loss", [0.03, 0.4, 0.8])
def test_loss_starvation_and_moves_raise_no_alarm(loss):
    switch = Switch(spare_mac=True)
    switch.loss = loss
    for _ in range(25):
        name = switch.rng.choice(switch.names)
        switch.frozen_until[name] = switch.now + switch.rng.choice((0.3, 1.9, 2.1, 6))
        if switch.rng.random() < 0.3:
            switch.move(switch.rng.choice(switch.names))
        switch.run(switch.rng.uniform(0.1, 8))
    assert not switch.ever


def test_a_segment_with_the_own_mac_is_resolved_and_sees_no_other_mac():
    switch = Switch(group={"own_mac": ["lan"]}, spare_mac=True)
    assert switch.standing("gw1")[:3] == ("confirmed", "", {"wan": "proven"})
    switch.faults = {("inspection", 6)}
    switch.run(10)
    assert [alarm.fields["family"] for alarm in switch.standing("gw1").alarms] == [6]
    on_lan = {mac for device, mac in switch.sources if device == "lan0"}
    assert on_lan == {own_mac("gw1"), own_mac("gw2")}


def test_skipped_and_optional_segments_carry_nothing():
    assert not Switch(group={"optional_segments": ["lan"]}, skip=("wan",), spare_mac=True).sources


def test_a_peer_serves_only_valid_invitations_once_and_only_so_many():
    core = Switch().cores["gw2"]

    def serves(ticket, peer="gw1", segment="lan"):
        invite = ReachInvite(ticket, segment, 4, own_mac("gw1"), VIRTUAL_MAC, (b"bad",))
        return bool(core.handle(ReachMessageReceived(peer, invite), now=1))

    assert not any((serves(1, "nobody"), serves(1, "wit"), serves(1, segment="x")))
    assert sum(map(serves, range(1, 200))) == SERVED_MAX
    assert core.handle(ReachMessageReceived("gw1", ReachQuery(1)), now=1)
    assert not serves(1)

"""Test the cores of several gateways together, on a fake clock and a model of the network."""

import heapq
import itertools
import random
from collections import Counter
from functools import partial
from ipaddress import ip_address

import pytest

from hafw.config.load import load_cluster
from hafw.config.probe_paths import probe_paths
from hafw.config.self_test import SelfTestConfig
from hafw.features.selftest import core, verdict
from hafw.features.selftest.core import (
    AdmitTickets,
    EffectFailed,
    HostRead,
    MessageReceived,
    PacketTapped,
    Port,
    SelfTest,
    SendDatagram,
    SendMessage,
    SendProbe,
    TermsRead,
    TicketReceived,
)
from hafw.features.selftest.ports import HostAnswered, SolicitHosts
from hafw.features.selftest.wire import TICKET_OFFSETS, Invite
from tests.support.arp_budgets import simulated_budget
from tests.support.own_lab import FOLDER


def cluster_of(gateways=2, groups=1, **section):
    cluster = load_cluster(FOLDER / ("cluster.yaml" if gateways == 2 else "balanced-3.yaml"))
    main = cluster.groups["main"]
    more = {f"g{n}": main.model_copy(update={"index": n, "vrid": n}) for n in range(2, groups + 1)}
    test = SelfTestConfig(enabled=True, **section)
    return cluster.model_copy(update={"self_test": test, "groups": {"main": main, **more}})


class Site:
    """Gateways with real cores. `faults` has tuples that say where the network drops packets.

    A group moves to the first fit gateway of its order, so it fails back as soon as it can.
    """

    def __init__(self, cluster=None, seed=1):
        self.cluster, self.rng = cluster or cluster_of(), random.Random(seed)
        self.names = self.cluster.groups["main"].order
        self.cores = {
            name: SelfTest(
                self.cluster,
                name,
                lambda: self.rng.randrange(1, 1 << 31),
                partial(self._known_hosts, name),
                lambda peer, segment: (peer, segment) in self.pruned,
                simulated_budget(lambda: self.now).take,
            )
            for name in self.names
        }
        self.now, self.moves, self.loss = 0.0, 0, 0.0
        self.faults: set[tuple[object, ...]] = set()
        self.pruned = set()
        self.neighbours = {}
        """The hosts of the LAN that each gateway knows."""
        self.frozen_until = dict.fromkeys(self.names, 0.0)
        self.holders = dict.fromkeys(self.cluster.groups, "gw1")
        self.ever: set[str] = set()
        """The codes of all failures that any node has had."""
        self._tickets: set[tuple[str, int]] = set()
        self._queue: list[tuple[float, int, str, object]] = []
        self._order = itertools.count()
        for name in self.names:
            self.read_host(name)
        self._tell_terms()

    def read_host(self, name, without=(), conntrack_full=False):
        mac = f"02:00:00:00:00:0{name[-1]}"
        ports = {at: Port(mac, 1500) for at in ("lan", "wan") if at not in without}
        self.cores[name].handle(HostRead(ports, conntrack_full), now=self.now)

    def move(self, group, node):
        self.holders[group], self.moves = node, self.moves + 1
        self._tell_terms()

    def _tell_terms(self):
        for name, one in self.cores.items():
            terms = {group: 1 for group, holder in self.holders.items() if holder == name}
            one.handle(TermsRead(terms), now=self.now)

    def failures(self, name):
        return [at for at in self.cores[name].conditions(now=self.now) if at.severity != "note"]

    def codes(self, name):
        return {at.code for at in self.failures(name)}

    def run(self, seconds, fail_back=True):
        until = self.now + seconds
        while self.now < until:
            self.now += 0.05
            while self._queue and self._queue[0][0] <= self.now:
                _, _, name, event = heapq.heappop(self._queue)
                if self.frozen_until[name] > self.now:
                    self._post(name, event, self.frozen_until[name] - self.now)
                else:
                    self._carry_out(name, self.cores[name].handle(event, now=self.now))
            for name, one in self.cores.items():
                if self.frozen_until[name] <= self.now and one.deadline() <= self.now:
                    self._carry_out(name, one.tick(now=self.now))
                    assert one.deadline() > self.now
                    self.ever |= self.codes(name) if one.failing_paths() else set()
            for group, holder in self.holders.items():
                fit = [name for name in self.names if group not in self.cores[name].unfit()]
                if fit and fit[0] != holder and (fail_back or holder not in fit):
                    self.move(group, fit[0])

    def _post(self, name, event, delay_s=0.001):
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), name, event))

    def _carry_out(self, name, effects):
        for effect in effects:
            match effect:
                case AdmitTickets(tickets):
                    self._tickets |= {(name, ticket) for ticket in tickets}
                case SendMessage(peer, message):
                    for _link in range(2):
                        self._post(peer, MessageReceived(name, message))
                case SendDatagram(ticket, interface, _, destination):
                    peer = f"gw{destination.packed[-1]}"
                    if self._crosses(interface[:-1], name, peer, 0):
                        self._post(peer, TicketReceived(ticket))
                case SendProbe():
                    self._forward(name, effect)
                case SolicitHosts(segment, hosts, peers, message):
                    self._carry_out(name, [SendMessage(peer, message) for peer in peers])
                    for host in hosts:
                        is_beside = ("beside", name, host) in self.faults
                        if is_beside or self._crosses(segment, name, f"gw{host.packed[-1]}", 0):
                            self._post(name, HostAnswered(segment, host))

    def _known_hosts(self, name, segment):
        hosts = self.neighbours.get(name, []) if segment == "lan" else []
        return self.rng.sample(hosts, len(hosts))

    def dead_ports(self):
        return {(name, dead) for name in self.names for dead in self.cores[name].dead_segments()}

    def _crosses(self, segment, one, other, size):
        drops = {("cut", one, segment), ("cut", other, segment)}
        drops |= {("mtu", segment)} if size > 1400 else set()
        return not drops & self.faults and self.rng.random() >= self.loss

    def _forward(self, sender, probe):
        packet, ingress = probe.packet, probe.interface[:-1]
        family, egress = packet[0] >> 4, "wan" if ingress == "lan" else "lan"
        ticket = int.from_bytes(packet[TICKET_OFFSETS[family] :][:4])
        node, interface = f"gw{probe.mac[-1]}", probe.interface
        if virtual := probe.mac.startswith("00:00:5e"):
            vrid = int(probe.mac[-2:], 16)
            node = self.holders["main" if vrid == 1 else f"g{vrid}"]
            interface = f"hv{vrid}-{ingress}"
        stolen = virtual and ("stolen", ingress) in self.faults
        if stolen or not self._crosses(ingress, sender, node, len(packet)):
            return
        altered = ("altered",) in self.faults
        seen = packet[:8] + b"\1" + packet[9:] if altered else packet
        self._post(node, PacketTapped(ticket, interface, False, seen[:128]))
        drops = {("drops", node), ("drops", node, family), ("cut", sender, egress)}
        drops |= {("drops when active", node)} if virtual else set()
        if drops & self.faults or (altered and virtual) or (node, ticket) not in self._tickets:
            return
        if self.rng.random() < self.loss:  # A full queue drops the packet before the tap.
            return
        self._post(node, PacketTapped(ticket, f"{egress}0", True, packet[:128]))
        guarded = ("guard", egress) in self.faults
        if not guarded and self._crosses(egress, node, sender, len(packet)):
            self._post(sender, TicketReceived(ticket))


@pytest.fixture
def site():
    site = Site()
    site.run(3)
    return site


def test_every_path_passes_at_one_step_a_second(site):
    site.run(7)
    for one in site.cores.values():
        (note,) = one.conditions(now=site.now)
        assert (note.code, note.fields) == ("self_test_passes", {"count": 4, "limit": 4})
        assert 18 <= one.counters["passed"] <= 20
        assert one.counters["lost"] == one.counters["inconclusive"] == 0
        assert not one.tapped_tickets()


@pytest.mark.parametrize(
    ("fault", "code", "fields"),
    [
        (("cut", "gw2", "wan"), "self_test_segment", {"segment": "wan", "peer": "gw2"}),
        (("cut", "gw1", "lan"), "self_test_segment", {"segment": "lan", "peer": "gw2"}),
        (("stolen", "wan"), "self_test_group_mac", {"segment": "wan"}),
        (("guard", "wan"), "self_test_delivery", {"segment": "wan"}),
        (("mtu", "lan"), "self_test_size", {"segment": "lan", "mtu": 1500}),
    ],
)
def test_a_fault_on_the_wire_is_named_and_moves_nothing(site, fault, code, fields):
    site.faults.add(fault)
    site.run(25)
    (failure,) = site.failures("gw1")
    assert failure.code == code
    assert (fields | {"family": 0}).items() <= failure.fields.items()
    site.faults.clear()
    site.run(15)
    assert (site.ever, site.failures("gw1"), site.moves) == ({code}, [], 0)


@pytest.mark.parametrize("fault", [("drops", "gw1"), ("drops", "gw1", 6)])
def test_the_group_leaves_a_broken_node_and_returns_only_after_the_repair(site, fault):
    site.faults.add(fault)
    site.run(7)
    assert site.holders == {"main": "gw2"}
    site.run(60)
    assert (site.moves, site.codes("gw1"), site.codes("gw2")) == (
        1,
        {"self_test_forwarding"},
        set(),
    )
    assert {at.fields["family"] for at in site.failures("gw1")} == {sum(fault[2:])}
    site.faults.clear()
    site.run(verdict.RECOVERY_S)
    assert site.moves == 1
    site.run(6)
    assert site.holders == {"main": "gw1"}


def test_a_virtual_mac_that_flaps_between_two_owners_is_named(site):
    for _ in range(10):
        site.faults.add(("stolen", "wan"))
        site.run(1.2)
        site.faults.clear()
        site.run(0.3)
    assert (site.codes("gw1"), site.moves) == ({"self_test_group_mac"}, 0)


def test_each_resignation_lasts_twice_as_long(site):
    waits = []
    for _ in range(3):
        site.faults.add(("drops", "gw1"))
        site.run(15)
        site.faults.clear()
        begun = site.now
        while site.holders["main"] != "gw1":
            site.run(1)
        waits.append(int(site.now - begun) // 10)
    assert waits == [1, 2, 4]
    assert verdict.recovery_s(10_000) == verdict.RECOVERY_S_MAX


def test_a_fault_of_all_gateways_moves_nothing(site):
    site.faults |= {("drops", "gw1"), ("drops", "gw2")}
    site.run(60)
    assert site.codes("gw1") == site.codes("gw2") == {"self_test_forwarding"}
    assert site.moves == 0


@pytest.mark.parametrize("gateways", [2, 3])
@pytest.mark.parametrize("broken", [1, 3])
def test_a_fault_that_only_an_active_node_has_moves_the_group_once(gateways, broken):
    site = Site(cluster_of(gateways))
    site.faults |= {("drops when active", name) for name in site.names[:broken]}
    site.run(60)
    assert (site.moves, site.holders) == (1, {"main": "gw2"})


def test_a_node_recovers_from_a_fault_that_ends_just_after_its_resignation(site):
    site.faults.add(("drops", "gw1"))
    while not site.moves:
        site.run(0.05)
    site.faults.clear()
    site.run(120)
    assert site.holders == {"main": "gw2"}
    site.run(verdict.RECOVERY_S + 6)
    assert (site.holders, site.cores["gw1"].unfit()) == ({"main": "gw1"}, {})
    site.run(30)
    assert (site.moves, site.failures("gw1")) == (2, [])


@pytest.mark.parametrize("broken", [1, 2])
def test_a_fault_that_only_an_active_node_has_is_retried_ever_more_rarely(site, broken):
    site.faults |= {("drops when active", name) for name in site.names[:broken]}
    moves = []
    for seconds in (120, 60, 180, 120):
        site.run(seconds)
        moves.append(site.moves)
    assert (moves, site.holders) == ([1, 3, 3, 5], {"main": "gw2"})


def test_a_resigned_node_that_keeps_the_group_recovers_there(site):
    site.faults.add(("drops when active", "gw1"))
    site.move = lambda group, node: None
    site.run(10)
    assert site.cores["gw1"].unfit()["main"].code == "self_test_failed"
    site.faults.clear()
    site.run(verdict.RECOVERY_S + 6)
    assert not site.cores["gw1"].unfit()


def test_a_broken_backup_raises_an_alarm_and_stays_fit(site):
    site.faults.add(("drops", "gw2"))
    site.run(30)
    assert (site.codes("gw1"), site.codes("gw2")) == (set(), {"self_test_forwarding"})
    assert not site.cores["gw2"].unfit()


def test_the_group_is_not_given_to_a_backup_that_lacks_another_segment():
    cluster = cluster_of()
    main = cluster.groups["main"]
    site = Site(cluster)
    main.vips["dmz"] = main.vips["lan"]  # No gateway has a working interface there.
    site.faults.add(("drops", "gw1"))
    site.run(20)
    assert (site.codes("gw1"), site.moves) == ({"self_test_forwarding"}, 0)


def test_failover_can_be_switched_off():
    site = Site(cluster_of(failover=False))
    site.faults.add(("drops", "gw1"))
    site.run(30)
    assert (site.codes("gw1"), site.moves) == ({"self_test_forwarding"}, 0)


def test_a_full_conntrack_table_moves_nothing(site):
    site.faults.add(("drops", "gw1"))
    site.read_host("gw1", conntrack_full=True)
    site.run(30)
    assert (site.ever, site.moves) == ({"self_test_conntrack"}, 0)


def test_probes_that_a_host_has_altered_move_nothing(site):
    site.faults.add(("altered",))
    site.run(30)
    assert (site.codes("gw1"), site.moves) == ({"self_test_forwarding"}, 0)


def test_a_backup_without_carrier_is_no_evidence():
    site = Site(cluster_of(3))
    site.faults.add(("cut", "gw2", "wan"))
    site.read_host("gw2", without=["wan"])
    site.run(30)
    assert not site.ever
    site.faults.add(("drops", "gw1"))
    site.run(10)
    assert site.cores["gw1"].unfit()


@pytest.mark.parametrize(("pruned", "codes"), [("wan", set()), ("lan", {"self_test_delivery"})])
def test_probes_that_the_peers_card_may_have_pruned_raise_no_alarm(site, pruned, codes):
    site.pruned = {("gw2", pruned)}
    site.faults.add(("guard", "wan"))
    site.run(10)
    assert site.codes("gw1") == codes
    assert bool(site.cores["gw1"].failing_paths()) == bool(codes)


def test_a_silent_peer_ends_the_alarms_and_leaves_a_note(site):
    site.faults.add(("guard", "wan"))
    site.run(10)
    site.frozen_until["gw2"] = 1000
    site.run(core.STALE_S + 2)
    assert [at.code for at in site.cores["gw1"].conditions(now=site.now)] == ["self_test_idle"]
    assert site.cores["gw1"].failing_paths() == 0


def test_an_overflowing_tap_is_no_evidence(site):
    site.faults.add(("drops", "gw1"))
    for _ in range(200):
        site.run(0.1)
        site.cores["gw1"].handle(EffectFailed(), now=site.now)
    assert not site.ever


@pytest.mark.parametrize("seed", range(2))
def test_starvation_moves_and_light_loss_raise_no_alarm(seed):
    site = Site(cluster_of(3), seed)
    site.loss = 0.03
    for _ in range(200):
        name = site.rng.choice(site.names)
        site.frozen_until[name] = site.now + site.rng.choice((0.1, 0.3, 1.9, 2.1, 6))
        if site.rng.random() < 0.2:
            site.move("main", site.rng.choice(site.names))
        site.run(site.rng.uniform(0.1, 2), fail_back=False)
    assert not site.ever
    assert all(one.counters["passed"] > 50 for one in site.cores.values())


@pytest.mark.parametrize("loss", [0.3, 0.5, 0.8])
def test_congestion_moves_nothing(site, loss):
    site.loss = loss
    site.run(100)
    assert site.moves == 0


def test_many_failing_groups_stay_within_the_bounds():
    site = Site(cluster_of(groups=15))
    site.faults.add(("drops", "gw1"))
    for _ in range(40):
        site.run(0.5)
        assert len(site.cores["gw1"].tapped_tickets()) <= 2 * core.ROUNDS_MAX
        assert len(site.failures("gw1")) <= verdict.CONDITIONS_MAX
    assert (Counter(site.holders.values()), site.moves) == ({"gw2": 15}, 15)


def invite(ticket=1, ingress="lan"):
    return Invite(ticket, "main", ingress, "wan", 4, "00:00:5e:00:01:01")


def test_a_peer_serves_only_valid_invitations_and_only_so_many():
    one = Site().cores["gw2"]
    for peer, message in (("nobody", invite()), ("wit", invite()), ("gw1", invite(ingress="x"))):
        assert one.handle(MessageReceived(peer, message), now=0) == []
    served = [one.handle(MessageReceived("gw1", invite(n)), now=0) for n in range(1, 200)]
    assert sum(map(bool, served)) == core.SERVED_MAX


def test_a_skipped_segment_carries_nothing():
    cluster = cluster_of(skip=("wan",))
    assert probe_paths(cluster, "gw1") == []
    assert Site(cluster).cores["gw2"].handle(MessageReceived("gw1", invite()), now=0) == []


HOSTS = [ip_address("192.0.2.10"), ip_address("2001:db8:1::10")]


@pytest.mark.parametrize("node", ["gw1", "gw2"])
@pytest.mark.parametrize("informed", ["gw1", "gw2"])
def test_a_port_is_dead_while_hosts_answer_only_the_peer(site, node, informed):
    site.neighbours[informed] = HOSTS
    site.faults.add(("cut", node, "lan"))
    site.run(6)
    assert site.dead_ports() == {(node, "lan")}
    assert "self_test_port" in site.codes(node)
    site.move("main", "gw2")
    site.frozen_until["gw2" if node == "gw1" else "gw1"] = site.now + 60
    site.run(30)
    assert site.dead_ports() == {(node, "lan")}, "the loss of the peer repairs nothing"
    site.faults.clear()
    site.run(4)
    assert not site.dead_ports()


@pytest.mark.parametrize(
    ("hosts", "fault"),
    [
        ([], ()),
        ([ip_address("192.0.2.254"), ip_address("192.0.2.2")], ()),
        (HOSTS, ("cut", "gw2", "lan")),
        (HOSTS, ("beside", "gw1", HOSTS[0])),
    ],
    ids=["no hosts", "only the cluster's addresses", "dead switch", "hosts on both sides"],
)
def test_no_port_is_blamed_without_evidence(site, hosts, fault):
    site.neighbours["gw1"] = hosts
    site.faults |= {("cut", "gw1", "lan"), fault}
    for _ in range(30):
        site.run(1)
        assert not site.dead_ports()


def test_no_port_is_blamed_for_random_loss(site):
    site.neighbours["gw1"] = HOSTS
    site.loss = 0.4
    for _ in range(200):
        site.run(0.5)
        assert not site.dead_ports()

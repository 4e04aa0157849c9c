"""A split heals: what the lease cores report, and which connections survive (ADR 0024)."""

from dataclasses import dataclass, replace
from itertools import product

import pytest

from cluster.lease.events import Announce, NotifySyncd
from cluster.lease.rivals import RivalWatch
from hafw.base.flow import IPPROTO_TCP, IPPROTO_UDP, IPS_CONFIRMED, FlowEntry
from hafw.base.human import epoch_node, make_epoch
from hafw.base.ipc.messages import Rivals, RoleChange
from sync.conntrack.operations import Create, Replace
from sync.conntrack.replies import EventKind
from sync.groups.merge_rules import DeletionLog, FlowMerge
from sync.groups.roles import GroupRoleTracker, RoleState, StartHolding
from sync.wire.delta import Upsert
from tests.simulation.lease_node import GROUP, HEARTBEAT_NS, LEASE_NS, MS
from tests.simulation.pair_world import PAIR
from tests.simulation.sync_node import Node
from tests.simulation.sync_world import SimWorld
from tests.simulation.test_pair import settled
from tests.simulation.test_pledges import GW1, GW2, SETTLE_NS, WITNESS, Site
from tests.simulation.timeline import CheckFailed
from tests.support.syncd_flows import flow

# ---- the lease ----------------------------------------------------------------------------------


class Reports:
    """Passes the roles of simulated lease cores to real role trackers, as hafw-leased does."""

    def __init__(self, world):
        self.trackers = {node: GroupRoleTracker(node, [GROUP]) for node in world.gateways}
        self.announced_at = dict.fromkeys(world.gateways, 0)
        self._world = world
        self._carry_out = world._do
        world._do = self._on_effect
        world.run(world.now + SETTLE_NS)

    def _on_effect(self, node, effect, *rest):
        if isinstance(effect, Announce):
            self.announced_at[node.id] = self._world.now
        if isinstance(effect, NotifySyncd):
            assert not effect.message.active or epoch_node(effect.message.epoch) == node.id
            tracker = self.trackers[node.id]
            tracker.on_rivals(Rivals(GROUP, node.core.groups[GROUP].rivals.nodes))
            tracker.on_role_change(effect.message, now=0)
        self._carry_out(node, effect, *rest)

    def state(self, node):
        return self.trackers[node].states[GROUP]

    def check_healed(self):
        [winner] = [node for node in self.trackers if self._world.served_by([node])]
        [loser] = self.trackers.keys() - {winner}
        assert self.state(winner).active
        assert self.state(loser).holder_id == winner, "the loser does not follow"
        assert self.state(loser).offers, "the loser offers nothing"


def split_by_the_command(rack):
    """Return a site on which both gateways are ACTIVE, because gw2 was told to run alone."""
    site = Site()
    site.eras_lost = True
    site._check_exclusive = lambda _node, _group: None
    reports = Reports(site)
    site.isolate(GW2)
    site.outage_ns(SETTLE_NS)
    site.do(site.run_alone, GW2)
    if rack == "reboots":
        site.do(site.power_cut, GW1, WITNESS)
        site.do(site.start, GW1, WITNESS)
    elif rack == "loses the witness":
        site.do(site.power_cut, WITNESS)
    site.run(site.now + 4100 * MS)  # The announcements after the takeovers are over.
    assert site.served_by([GW1])
    assert site.served_by([GW2])
    return site, reports


@pytest.mark.parametrize("rack", ["runs on", "reboots", "loses the witness"])
def test_the_loser_follows_the_winner_and_offers_its_flows(rack):
    site, reports = split_by_the_command(rack)
    site.cut(())
    site.run(site.now + 2 * SETTLE_NS)
    reports.check_healed()


def test_a_split_in_one_direction_heals_too():
    site = Site()
    site.eras_lost = True
    site._check_exclusive = lambda _node, _group: None
    reports = Reports(site)
    site.do(site.power_cut, WITNESS)
    site.cut({(GW1, GW2)})
    site.run(site.now + SETTLE_NS)
    site.do(site.run_alone, GW2)
    assert site.served_by([GW1])
    assert site.served_by([GW2])
    site.cut(())
    site.run(site.now + 2 * SETTLE_NS)
    reports.check_healed()


def test_a_winner_that_never_sees_the_loser_active_announces_itself():
    site, reports = split_by_the_command("runs on")
    site.cut({(GW2, GW1)})
    site.run(site.now + SETTLE_NS)
    assert not site.served_by([GW2])
    healed_at = site.now
    site.cut(())
    assert site.outage_ns(2 * HEARTBEAT_NS) == 0
    assert reports.announced_at[GW1] > healed_at, "the winner is silent"
    assert site.outage_ns(SETTLE_NS) == 0
    reports.check_healed()


@pytest.mark.parametrize("seed", range(6))
def test_the_loser_of_two_nodes_offers_its_flows(seed):
    world, _, _ = settled(seed)
    reports = Reports(world)
    world.cut(set(PAIR))
    world.run(world.now + SETTLE_NS)
    for direction in world.rng.sample(sorted(PAIR), 2):
        world.heal({direction})
        world.run(world.now + seed * LEASE_NS // 2)
    world.run(world.now + SETTLE_NS)
    reports.check_healed()


def test_an_ordinary_failover_or_move_causes_no_offer():
    site = Site()
    reports = Reports(site)
    for holder, successor in ((GW1, GW2), (GW2, GW1)):
        site.isolate(holder)
        site.run(site.now + SETTLE_NS)
        site.cut(())
        site.run(site.now + SETTLE_NS)
        assert reports.state(holder).holder_id == successor
        assert not reports.state(holder).offers
    site.isolate(GW2)
    site.run(site.now + 2 * LEASE_NS)
    site.cut(())
    site.run(site.now + LEASE_NS)
    site.move(site.nodes[GW1], GW2, 1)
    site.run(site.now + SETTLE_NS)
    assert reports.state(GW1).holder_id == GW2
    assert not reports.state(GW1).offers


@pytest.mark.parametrize(
    ("name", "mistake", "message"),
    [
        ("nodes", frozenset(), "offers nothing"),
        ("notice_returns", lambda *_: False, "is silent"),
    ],
)
def test_a_mistake_about_rivals_is_caught(monkeypatch, name, mistake, message):
    monkeypatch.setattr(RivalWatch, name, mistake)
    with pytest.raises(AssertionError, match=message):
        test_a_winner_that_never_sees_the_loser_active_announces_itself()


def test_a_winner_that_keeps_its_lower_epoch_is_caught(monkeypatch):
    monkeypatch.setattr(RivalWatch, "_note_promise", lambda *_: None)
    with pytest.raises(AssertionError, match="does not follow"):
        test_the_loser_follows_the_winner_and_offers_its_flows("runs on")


# ---- the flows ----------------------------------------------------------------------------------

ESTABLISHED_S = 432_000


class Gateway(Node):
    """A simulated gateway whose kernel allows each translation only once."""

    def start(self):
        super().start()
        self.deletions = DeletionLog(self.registry)

    def carry_out(self, effects):
        super().carry_out(effects)
        self.group.active = self.roles.states[GROUP].rejects_deltas

    def look_up(self, key):
        for held in self.kernel.values():
            if key.orig in (held.entry.key.orig, held.entry.reply):
                return held.entry
        return None

    def write(self, ops):
        for op in ops:
            if isinstance(op, Create | Replace):
                clash = self.look_up(replace(op.entry.key, orig=op.entry.reply))
                if clash is not None:
                    del self.kernel[clash.key]
            super().write([op])

    def work(self):
        if not self.roles.states[GROUP].offers:
            super().work()


@dataclass
class Connection:
    """What the hosts know of a flow: the gateway that they reach, and what became of it."""

    entry: FlowEntry
    side: int
    fate: str
    packets: int = 0


class SplitWorld(SimWorld):
    """Two gateways that both hold the group for a while. gw1 has held it before."""

    def __init__(self, seed, winner):
        super().__init__(seed, nodes=2)
        self.faults = replace(self.faults, loss=0.0, delay_s=0.005, ring=1024)
        self.nodes = [Gateway(self, 1), Gateway(self, 2)]
        self.epoch = 0  # `Held.learnt` counts packets here.
        self.holder = winner
        self.connections = []

    def hold(self, number, counter):
        node = self.node(number)
        node.roles.on_rivals(Rivals(GROUP, frozenset({3 - number})))
        node.hear_role(RoleChange(GROUP, True, make_epoch(1, counter, number), number, True))

    def follow(self, number, counter):
        holder = 3 - number
        role = RoleChange(GROUP, False, make_epoch(1, counter, holder), holder, False)
        self.node(number).hear_role(role)

    def replicate(self):
        for _ in range(50):
            while self.next_due(self.now):
                self.pop()[1]()
            for node in self.nodes:
                node.read_events()
                node.on_effects(node.stream.tick(now=self.now))
                node.work()
                node.beacon()
            self.now += 0.01

    def open(self, node, side, proto, fate, *, idle_s=0):
        number = len(self.connections)
        entry = flow(number, v6=bool(number & 1), proto=proto, owner=node.number)
        entry = replace(entry, timeout_s=ESTABLISHED_S - idle_s)
        if fate == "clashes":
            entry = replace(entry, reply=replace(entry.reply, dport=self.rng.randrange(1, 3)))
            if node.look_up(replace(entry.key, orig=entry.reply)):
                return
        node.happen(EventKind.NEW, entry)
        node.read_events()
        self.connections.append(Connection(entry, side, fate))
        self.passes(node, self.connections[-1])

    def passes(self, node, connection):
        """Send a packet. A strict kernel drops it if it has missed an earlier one."""
        held = node.kernel.get(connection.entry.key)
        if held is None or held.entry.reply != connection.entry.reply:
            return False
        if held.entry.tcp is not None and held.learnt not in (0, connection.packets):
            return False
        connection.packets += 1
        held.learnt = connection.packets
        return True

    def meet_fate(self, connection):
        node = self.node(connection.side)
        other = self.node(3 - connection.side)
        entry = connection.entry
        if connection.fate == "killed":
            node.deletions.add(entry.key)
        if connection.fate in ("killed", "closed"):
            node.happen(EventKind.DESTROY, entry)
        elif connection.fate == "busy":
            self.passes(node, connection)
            if entry.tcp is None and entry.key in other.kernel:
                other.happen(EventKind.DESTROY, entry)  # It expires without packets.
            elif entry.tcp is None and other.number == self.holder:
                # Its next packet reaches the winner before its entry does.
                reply = replace(entry.reply, dport=entry.reply.dport + 1000)
                other.happen(EventKind.NEW, replace(entry, reply=reply, status=IPS_CONFIRMED))

    def merge(self, winner, loser, in_step_at):
        merge = FlowMerge(
            GROUP,
            loser.number,
            registry=winner.registry,
            deletions=winner.deletions,
            look_up=winner.look_up,
            in_step_at=in_step_at,
        )
        merge.established_s = ESTABLISHED_S
        deltas = []
        for key, held in loser.kernel.items():
            record = loser.registry.get(key)
            deltas.append(Upsert(held.entry, record.incarnation, record.version))
        self.rng.shuffle(deltas)
        for delta in deltas + loser.deletions.deltas():
            winner.write(merge.on_delta(delta, now=self.now))
        winner.carry_out(winner.roles.on_merged(GROUP))
        loser.roles.end_offer(GROUP)
        loser.carry_out([])

    def run(self):
        protocols = IPPROTO_TCP, IPPROTO_UDP
        winner = self.node(self.holder)
        loser = self.node(3 - self.holder)
        self.hold(1, 1)
        self.follow(2, 1)
        for kind in product((1, 2), protocols, ("idle", "busy", "closed", "killed")):
            self.open(self.node(1), *kind, idle_s=60)
        self.replicate()
        split_at = self.now
        loser.away_until = float("inf")
        self.hold(2, 2)
        for side, *kind in product((1, 2), protocols, ("idle", "busy", *["clashes"] * 3)):
            self.open(self.node(side), side, *kind)
        for connection in self.connections:
            self.meet_fate(connection)
        self.replicate()
        loser.away_until = 0.0
        self.follow(loser.number, 3)
        self.hold(winner.number, 3)
        self.replicate()  # The deltas from the time of the split are retransmitted.
        if loser.roles.states[GROUP].offers:
            self.merge(winner, loser, split_at if winner.number == 2 else None)
        self.replicate()
        self._converged()
        for connection in self.connections:
            self.judge(winner, connection)

    def judge(self, winner, connection):
        entry = connection.entry
        exists = entry.key in winner.kernel
        if connection.fate == "killed":
            self.check(not exists, f"a killed flow is back: {connection}")
        elif connection.fate == "closed":
            if entry.tcp is not None and connection.side == winner.number == 2:
                self.check(not exists, f"a closed flow is back: {connection}")
        else:
            users = [other for other in self.connections if other.entry.reply == entry.reply]
            if len(users) == 1 or connection.side == winner.number:
                self.check(self.passes(winner, connection), f"a flow is lost: {connection}")


@pytest.mark.parametrize("winner", [1, 2])
def test_the_connections_of_both_sides_survive(winner):
    for seed in range(5):
        SplitWorld(seed, winner).run()


def keeps_its_windows(tracker, group):
    return [StartHolding(group, tracker.states[group].epoch, contiguous=True, first=False)]


FLOW_MISTAKES = {
    "no offer": (GroupRoleTracker, "on_rivals", lambda *_: None, 2, "is lost|killed flow"),
    "no new windows": (GroupRoleTracker, "on_merged", keeps_its_windows, 1, "is lost"),
    "old deltas apply": (RoleState, "rejects_deltas", False, 2, "is lost|killed flow"),
    "the holder's flow always stays": (FlowMerge, "_gives_way", lambda *_: False, 2, "is lost"),
    "the holder's flow always goes": (FlowMerge, "_gives_way", lambda *_: True, 2, "is lost"),
    "idle time ignored": (FlowMerge, "_has_ended", lambda *_: False, 2, "closed flow"),
    "own deletions ignored": (DeletionLog, "has", lambda *_: False, 1, "killed flow"),
    "no deletions sent": (DeletionLog, "deltas", lambda _: [], 1, "killed flow"),
}


@pytest.mark.parametrize("mistake", FLOW_MISTAKES)
def test_a_mistake_in_the_merge_is_caught(monkeypatch, mistake):
    owner, name, replacement, winner, message = FLOW_MISTAKES[mistake]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(CheckFailed, match=message):
        SplitWorld(0, winner).run()

"""A distant witness, and nodes that stall with a running or a stopped clock (ADR 0005).

The timers are the default ones.

A takeover must keep the time that `hafwctl timers` gives, and have its true reason. A resumed
holder must yield at the first sign of its successor, which announces itself again.
"""

from functools import partial
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease.core import LeaseCore
from cluster.lease.damping import NO_UPSTREAM
from cluster.lease.events import Announce
from cluster.lease.group import GroupCore
from cluster.lease.stalls import REMEMBERED_NS, STALLS_MAX, StallWatch
from cluster.lease.view import NodeView
from cluster.leased.meters import DelayMeter, LinkMeter
from cluster.leased.status import leased_status
from hafw.status.takeovers import takeover_reason
from hafw.status.worst_case import MeasuredDelays, votes_of, worst_cases
from tests.simulation.lease_node import MS
from tests.simulation.lease_world import World
from tests.simulation.runs import patched
from tests.support.node_facts import CONFIG

HEARTBEAT_NS = 20 * MS
LEASE_NS = 100 * MS
WITNESS = 9
NEAR_MS = 1.2
"""The longest round trip of the simulated network itself."""
SEEDS = range(4)
"""Odd seeds use pulses."""


class Site(World):
    """Two gateways, and a witness at some distance."""

    def __init__(self, seed, trip_ms=0):
        super().__init__(Random(seed), gateways=(1, 2), witnesses=(WITNESS,), on_the_wire=True)
        self.pulses = bool(seed % 2)
        self.heartbeat_ns = HEARTBEAT_NS
        self.trip_ns = trip_ms * MS
        self.announced_at = {}
        for node in self.nodes.values():
            node.lease_ns = LEASE_NS
            self.start(node)
        self.wait(1200 * MS + 8 * self.trip_ns + self.rng.randrange(8 * HEARTBEAT_NS))
        self.holder, self.backup = sorted(
            (self.nodes[1], self.nodes[2]), key=self.announces, reverse=True
        )
        assert self.announces(self.holder)

    def _transmit(self, node, peer, sent):
        delay_ns = self.trip_ns // 2 if WITNESS in (node.id, peer.id) else 0
        self.at(self.now + delay_ns, partial(super()._transmit, node, peer, sent))

    def _do(self, node, effect, decided_ns, won):
        if type(effect) is Announce:
            self.announced_at[node.id] = self.now
        super()._do(node, effect, decided_ns, won)

    def wait(self, duration_ns):
        self.run(self.now + duration_ns)

    def outage_ms(self):
        """Return for how much of the next half second no gateway is ACTIVE."""
        outage_ms = 0
        for _ in range(500):
            self.wait(MS)
            outage_ms += not self.served_by((1, 2))
        return outage_ms

    def stop_clock(self, node, duration_ns, *, queues=True):
        """Pause a whole machine. Its gate passes nothing meanwhile, and then continues."""
        local_ns = node.local(self.now)
        gates = node.gates
        node.shut()
        node.paused_until = self.now + duration_ns + 1
        self.wait(duration_ns)
        node.offset_ns -= node.local(self.now) - local_ns
        node.gates = gates
        node.keep_time(node.ppm, self.now)
        if not queues:
            node.inbox.clear()
        self.at(node.paused_until, partial(self.pump, node))

    def status(self, node):
        now_ns = node.local(self.now)
        node.core.notice_stall(now_ns)
        node.core.steady.catch_up()
        delay = DelayMeter().read(now_ns)
        return leased_status(
            node.core, now_ns=now_ns, pid=1, realtime=True, delay=delay, links=LinkMeter([]),
            gate=None,
        )  # fmt: skip

    def reason(self):
        """Return the reason that the former BACKUP gives for its takeover."""
        assert self.announces(self.backup)
        status = self.status(self.backup)
        return takeover_reason(CONFIG, status, self.holder.id, status.takeovers[0])

    def too_distant(self, node):
        conditions = self.status(node).conditions
        return [found.fields for found in conditions if found.code == "voter_too_distant"]


def promised_ms(fault, trip_ms):
    """Return the outage that `hafwctl timers` gives, plus the error of the slowest clock."""
    cases = worst_cases(CONFIG, MeasuredDelays(trip_ms + NEAR_MS), votes_of(CONFIG))
    return 1.01 * next(case.worst_ms for case in cases if case.fault.startswith(fault))


# ---- distance -----------------------------------------------------------------------------------


@pytest.mark.parametrize("trip_ms", [30, 55, 63])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_takeover_with_a_distant_witness_takes_the_promised_time(seed, trip_ms):
    site = Site(seed, trip_ms)
    assert not site.too_distant(site.backup)
    site.power_cut(site.holder)
    assert site.outage_ms() <= promised_ms("power cut", trip_ms), "the takeover is slow"


@pytest.mark.parametrize("trip_ms", [55, 63])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_distant_witness_carries_the_lease_without_the_backup(seed, trip_ms):
    site = Site(seed, trip_ms)
    if restarts := seed >= 2:
        site.kill(site.nodes[WITNESS])
        site.start(site.nodes[WITNESS])
        site.wait(10 * LEASE_NS)
    site.power_cut(site.backup)
    assert site.outage_ms() <= (promised_ms("a BACKUP", trip_ms) if restarts else 0)


@pytest.mark.parametrize(("trip_ms", "fitting_ms"), [(80, 300), (150, 500), (1400, 5000)])
def test_both_gateways_name_a_witness_that_is_too_distant(trip_ms, fitting_ms):
    site = Site(0, trip_ms)
    for node in (site.holder, site.backup):
        [fields] = site.too_distant(node)
        assert (fields["peer"], fields["fitting_ms"]) == ("node 9", fitting_ms)


# ---- stalls -------------------------------------------------------------------------------------


def assert_all_know(site, node, length_ms, *, lost):
    for observer in site.nodes.values():
        status = site.status(observer)
        assert [(stall.node_id, stall.lost, stall.count) for stall in status.stalls] == [
            (node.id, lost, 1)
        ]
        assert 0.9 * length_ms <= status.stalls[0].length_ms <= 1.02 * length_ms + 25
        assert not status.conditions


@pytest.mark.parametrize("seed", SEEDS)
def test_a_stall_is_the_reason_of_its_failover(seed):
    site = Site(seed)
    site.pause(site.holder, 180 * MS)
    site.wait(180 * MS - 1)
    assert all(peer.alive for peer in site.status(site.holder).peers)
    site.wait(LEASE_NS)
    assert_all_know(site, site.holder, 180, lost=True)
    assert "stalled for" in site.reason()

    site.move(site.backup, site.holder.id, 1)
    site.wait(3 * LEASE_NS)
    site.move(site.holder, site.backup.id, 1)
    site.wait(3 * LEASE_NS)
    assert "released it" in site.reason()


@pytest.mark.parametrize("stall", [Site.pause, Site.stop_clock])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_harmless_stall_raises_no_alarm(seed, stall):
    site = Site(seed)
    stall(site, site.holder, 65 * MS)
    assert site.outage_ms() == 0
    assert_all_know(site, site.holder, 65, lost=False)


@pytest.mark.parametrize("stall", [Site.pause, Site.stop_clock])
@pytest.mark.parametrize("seed", SEEDS[:2])
def test_a_peers_stall_is_no_round_trip(seed, stall):
    site = Site(seed)
    on_beat = LeaseCore._on_beat
    trips_ns = []

    def measure(core, sender, beat, seq, now_ns):
        on_beat(core, sender, beat, seq, now_ns)
        if sender == site.backup.id:
            trips_ns.append(core.view.round_trip_at(sender, now_ns) or 0)

    resumes_at = site.now + 700 * MS
    with patched(LeaseCore, "_on_beat", measure):
        stall(site, site.backup, 700 * MS)
        site.run(resumes_at + 2 * LEASE_NS)
    assert 0 < max(trips_ns) < 2 * HEARTBEAT_NS


def test_the_worst_stall_outlasts_many_mild_ones_for_a_week():
    site = Site(0)
    for length_ms in [300, *[60] * 2 * STALLS_MAX]:
        site.pause(site.backup, length_ms * MS)
        site.wait((length_ms + 30) * MS)
    [stall] = site.status(site.holder).stalls
    assert stall.length_ms > 290
    assert stall.count == 2 * STALLS_MAX + 1
    now_ns = site.holder.local(site.now)
    assert site.holder.core.stalls.worst(site.backup.id, now_ns + REMEMBERED_NS // 2)
    assert not site.holder.core.stalls.worst(site.backup.id, now_ns + REMEMBERED_NS)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_cut_is_neither_a_stall_nor_a_release(seed):
    site = Site(seed)
    for peer in (site.backup.id, WITNESS):
        site.network.cut |= {(site.holder.id, peer), (peer, site.holder.id)}
    site.wait((150 + 100 * seed) * MS)
    site.network.cut.clear()
    site.wait(LEASE_NS)
    assert "did not renew" in site.reason()
    assert not any(site.status(node).stalls for node in site.nodes.values())


def test_an_old_holders_missing_flows_are_not_its_fault():
    site = Site(0)
    site.move(site.holder, site.backup.id, 1)
    site.wait(3 * LEASE_NS)
    beats = site.backup.core.view.peers[site.holder.id].groups

    def fault(**told):
        beats[1] = replace(beats[1], synced=False, **told)
        return site.status(site.backup).takeovers[0].fault

    assert fault(reason="no snapshot") == ""
    assert fault(upstream=False) == NO_UPSTREAM
    assert fault(carrier=False, reason="no carrier") == "no carrier"

    site.power_cut(site.holder)
    site.wait(3 * LEASE_NS)
    beats = site.backup.core.view.peers[site.holder.id].groups
    assert fault(carrier=False, reason="no carrier") == "no carrier", "its last word still counts"


def test_a_blackout_is_no_release():
    site = Site(0)
    for node in site.nodes.values():
        site.power_cut(node)
    site.holder.synced = False
    for node in site.nodes.values():
        site.start(node)
    site.wait(5 * LEASE_NS)
    assert "have restarted" in site.reason()


@pytest.mark.parametrize("hears", ["queued frames", "new frames", "only the witness"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_holder_whose_clock_stopped_yields_at_the_first_sign(seed, hears):
    site = ResumingSite(seed)
    holder = site.holder
    assert holder.core.steady.rests == site.pulses
    if hears == "only the witness":
        site.network.cut = {(site.backup.id, holder.id)}
    site.stop_clock(holder, 700 * MS, queues=hears == "queued frames")
    assert site.announces(holder)
    assert site.announces(site.backup)
    site.overdrawn_until = holder.gate.announces_until
    beats = {"queued frames": 0, "new frames": 1, "only the witness": 3}[hears]
    until = site.now + beats * (HEARTBEAT_NS + MS) + 1
    while site.announces(holder):
        assert site.now < until, "the old holder does not yield"
        site.wait(MS // 10)
    yielded_at = site.now
    site.network.cut.clear()
    site.wait(2 * HEARTBEAT_NS)
    assert site.announced_at[site.backup.id] > yielded_at, "the successor does not announce"
    assert site.outage_ms() == 0
    assert_all_know(site, holder, 700, lost=True)
    assert "stalled for" in site.reason()


class ResumingSite(Site):
    """A site that may have the one overlap which no protocol can prevent.

    The successor may renew while the resumed gate has the deadline from before the pause. Any
    renewal by the resumed holder is still a violation.
    """

    overdrawn_until = None

    def _check_exclusive(self, node, group):
        is_resuming = self.overdrawn_until and node is self.backup
        if not (is_resuming and self.holder.gate.announces_until == self.overdrawn_until):
            super()._check_exclusive(node, group)


TAKEOVER = test_a_takeover_with_a_distant_witness_takes_the_promised_time
RESUME = test_a_holder_whose_clock_stopped_yields_at_the_first_sign


@pytest.mark.parametrize(
    ("owner", "method", "result", "check", "argument", "message"),
    [
        (NodeView, "claim_timeout_ns", LEASE_NS, TAKEOVER, 63, "is slow"),
        (NodeView, "outranked", False, RESUME, "queued frames", "does not yield"),
        (StallWatch, "is_overdrawn", False, RESUME, "only the witness", "does not yield"),
        (GroupCore, "announce_again", None, RESUME, "new frames", "does not announce"),
    ],
)
def test_planted_mistake_is_caught(owner, method, result, check, argument, message):
    def check_all_seeds():
        for seed in SEEDS:
            check(seed, argument)

    with patched(owner, method, lambda *_: result), pytest.raises(AssertionError, match=message):
        check_all_seeds()

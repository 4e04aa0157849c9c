"""A simulated cluster of real lease cores, and the operations on its nodes.

The model stresses timing. Each clock has its own offset and a drift of up to ε. Datagrams are
lost, duplicated, delayed (sometimes by several leases) and cut in one direction. A killed process
leaves its gate as it was, and a power cut closes it. `lease_engine` runs the nodes, and
`lease_checks` has the checkers.
"""

from functools import partial
from random import Random

from msgspec.structs import replace

from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    BlockedReported,
    DampingParams,
    GroupParams,
    HeavyWorkUntil,
    LeaseParams,
    MoveRequested,
    OwnFaults,
    PlacementChanged,
    PulsesAllowed,
    PulseSettings,
    Reconfigured,
    RunAloneRequested,
    StopRequested,
    SyncdMessageReceived,
    TuningRecord,
    VoterChangeRequested,
    VoterRecord,
)
from cluster.lease.fitness import FAMILIES
from cluster.lease.wire import WantedLease
from hafw.base.ipc.messages import LeaseLimit, MoveRequest, NewEpochRequest, Position, SyncBeacon
from tests.simulation.lease_engine import KEY, Engine, record_text
from tests.simulation.lease_node import (
    BEACON_NS,
    DRIFT_PPM,
    GROUP,
    HEARTBEAT_NS,
    LEASE_NS,
    LEASE_NS_MAX,
    MS,
    NOT_WON,
    RESTART_WAIT_NS,
    SEGMENTS,
    SETTLE_NS,
    UPLINK,
    UPSTREAM_NS,
    File,
)


class DrawnTarget:
    """A replacement for a node's `Tuner` that wants whatever the schedule says."""

    is_stored = True

    def __init__(self, lease_ms):
        self.want(lease_ms)

    def want(self, lease_ms):
        self.wanted = WantedLease(lease_ms, LeaseLimit.DELAY)

    def observe(self, _delay_ns, _now_ns):
        pass

    def review(self, _round_trip_ns, _now_ns):
        pass

    def take_record(self, _now_ns):
        return TuningRecord(self.wanted.lease_ms)


class World(Engine):
    """A cluster that a test starts, disturbs and runs. A failed check raises ViolationError."""

    pulses = False
    """Whether the nodes may renew their leases with pulses."""
    unicast = False
    """Whether each peer gets a heartbeat of its own."""
    pledges = None
    """The settings for pledged votes, for the nodes that start from now on."""
    targets = None
    """A `DrawnTarget` for each node, or None if the nodes choose their targets themselves."""
    move_window_ns = 0
    no_restart_wait = False
    loss_of_voters_unnoticed = False

    def __init__(self, rng, **shape):
        """Create the cluster. `shape` holds the keyword arguments of `Engine`."""
        super().__init__(rng, **shape)
        self.heartbeat_ns = HEARTBEAT_NS
        self.damping: DampingParams | None = None
        self.segments: tuple[tuple[str, str], ...] = SEGMENTS
        self.weights: tuple[tuple[str, int], ...] = ()

    # ---- life of a node -----------------------------------------------------------------------

    def start(self, node):
        if node.core is not None:
            return
        self.disturb(node.id)
        node.started_at = self.now
        node.process += 1
        node.todo.clear()
        node.inbox.clear()
        node.held_up = node.due = False
        node.paused_until = node.busy_until = self.now
        durable = not node.disk_fails
        era = node.disk_era
        if durable:
            era += 1
            node.disk_era = era
        self._store_longest_lease(node, node.process)
        if self.forget_era:
            era, durable, node.disk_era = 1, True, 0
        file = node.file or self.first_file(node)
        params = replace(
            node.params or self._params_by_hand(node),
            groups=file.groups,
            files_digest=file.digest,
            earlier_lease_ns=node.disk_longest_ns,
        )
        now_ns = node.local(self.now)
        seed = Random(self.rng.randrange(1 << 60))
        lost = not self.loss_of_voters_unnoticed
        record = node.record or VoterRecord(self.founders, lost=lost)
        node.core = LeaseCore(
            params, era=era, era_durable=durable, rng=seed, now_ns=now_ns, record=record
        )
        if self.targets is not None and params.is_tuned:
            node.core.view.length.tuner = self.targets[node.id]
        if self.no_restart_wait:
            node.core.view.votes_from_ns = now_ns
        if self.pulses:
            links = dict.fromkeys(self.nodes, 1)
            settings = PulseSettings(KEY, links, 8 * self.heartbeat_ns, self.heartbeat_ns // 2)
            node.inbox.append(PulsesAllowed(settings))
        if node.faults != OwnFaults():
            node.inbox.append(node.faults)
        if self.trace is not None:
            self.say(f"node {node.id} starts, era {era}, {record_text(record)}")
        self._beacon(node, node.process)
        self.pump(node)

    def _params_by_hand(self, node):
        """Return the parameters of a scripted test, which sets this world's attributes."""
        return LeaseParams(
            node_id=node.id,
            gateway=node.gateway,
            voters=self.founders,
            nodes=self.everybody,
            groups=(),
            settle_ns=SETTLE_NS,
            heartbeat_ns=self.heartbeat_ns,
            lease_ns=node.lease_ns,
            restart_wait_ns=RESTART_WAIT_NS,
            lease_ns_max=LEASE_NS_MAX,
            beacon_ns=BEACON_NS,
            drift_ppm=DRIFT_PPM,
            unicast=self.unicast,
            two_node=self.two_node,
            damping=self.damping,
            pledges=self.pledges,
            move_window_ns=self.move_window_ns,
        )

    def _store_longest_lease(self, node, process):
        """Raise the stored longest lease now, and lower it later, as `DiskWriter` does."""
        own_ns = max(node.lease_ns, LEASE_NS_MAX)
        node.disk_longest_ns = max(node.disk_longest_ns, own_ns)

        def lower():
            if node.process == process:
                node.disk_longest_ns = own_ns

        if node.disk_longest_ns > own_ns:
            self.at(node.true(node.local(self.now) + node.disk_longest_ns * 101 // 100), lower)

    def first_file(self, node):
        """Return the cluster.yaml that the node has until it is reconfigured."""
        if node.params is not None:
            return File(node.params.groups, node.params.files_digest)
        segments = self.segments if node.gateway else ()
        groups = (
            GroupParams(
                at.index,
                at.order,
                segments,
                UPSTREAM_NS,
                FAMILIES,
                weights=self.weights,
                heartbeat_segments=frozenset(name for name, _ in segments),
                upstream_segments=frozenset({UPLINK}),
                look_segments=("lan",) if self.move_window_ns else (),
            )
            for at in self.lanes.values()
        )
        return File(tuple(groups), digest=1)

    def reconfigure(self, node, file):
        """Give the node another cluster.yaml. This is no excuse for losing a lease."""
        node.file = file
        if len(file.groups) < len(self.lanes):
            node.group_removed_at = self.now
        node.owed.clear()  # It may have ignored the release, for a group that it did not have.
        self.say(f"node {node.id} takes file {file.digest}: {[g.order for g in file.groups]}")
        event = Reconfigured(file.groups, self.damping, file.digest, node.faults)
        self._event(node, node.process, event)

    def power_cut(self, node):
        self.kill(node)
        node.shut()
        node.syncd_session += 1
        node.applied.clear()

    def pause(self, node, duration_ns):
        self.disturb(node.id)
        node.paused_until = max(node.paused_until, self.now + duration_ns)
        self.say(f"node {node.id} paused for {duration_ns / MS:.0f} ms")
        self.at(node.paused_until, lambda: self.pump(node))

    def stop(self, node):
        """Stop the lease process cleanly, as SIGTERM does."""
        if node.core is not None:
            self.disturb(node.id)
            self.say(f"node {node.id} stops")
            node.inbox.append(StopRequested())
            self.pump(node)

    def _finish(self, node, effects):
        """Keep a stopping node running until its core may exit, as the daemon does."""
        for effect in effects:
            self._do(node, effect, node.local(self.now), NOT_WON)
        self.at(self.now, partial(self._exit_when_done, node, node.process))

    def _exit_when_done(self, node, process):
        if node.process != process:
            return
        self.pump(node)
        now_ns = node.local(self.now)
        is_running = not node.todo and self.now >= node.paused_until
        if is_running and node.core.may_exit(now_ns=now_ns):
            super()._finish(node, node.core.handle(StopRequested(), now_ns=now_ns))
        else:
            self.at(self.now + 2 * MS, partial(self._exit_when_done, node, process))

    def restart(self, *nodes):
        for node in nodes:
            self.kill(node)
            self.start(node)

    def reinstall(self, node):
        """Switch a node off, and erase its disk."""
        self.power_cut(node)
        self.say(f"node {node.id} is erased")
        self.eras_lost = True
        node.disk_era = 0
        node.record = VoterRecord.newcomer(self.founders)

    def run_alone(self, node):
        """Give the emergency command on a node."""
        self._event(node, node.process, RunAloneRequested("token"))

    def run_until(self, condition, leases):
        """Run until the condition holds, or for that many leases. Return whether it holds."""
        until = self.now + leases * LEASE_NS
        while self.now < until and not condition():
            self.run(self.now + MS)
        return bool(condition())

    def reports(self):
        """Return each running node's part in pledges."""
        return {node.id: node.core.view.pledge for node in self.nodes.values() if node.core}

    def votes_in_full(self):
        return not any(report.is_engaged for report in self.reports().values())

    def store(self, node, group, announce_ns, accept_ns, won):
        super().store(node, group, announce_ns, accept_ns, won)
        if announce_ns:  # A sole voter can win and renew a lease in one call of its core.
            won.pop(group, None)

    def move(self, node, target, wait_s, group=GROUP):
        if node.core is not None:
            self.lanes[group].moved_at = self.now
            self.say(f"move of {group} to {target} asked of node {node.id}")
            request = MoveRequest(group=group, target_id=target, wait_s=wait_s)
            self._event(node, node.process, MoveRequested("token", request))

    def force(self, node, group=GROUP):
        """Force a move of the group to this node, whether or not it is synced."""
        if node.core is not None:
            lane = self.lanes[group]
            lane.moved_at = lane.forced_at = self.now
            self.say(f"move of {group} forced to node {node.id}")
            request = MoveRequest(group=group, target_id=node.id, wait_s=0, force=True)
            self._event(node, node.process, MoveRequested("token", request))

    def stand(self, node, standing):
        """Give a node the placement that Raft agreed on."""
        self.disturb(node.id)
        self.stood = True
        self.say(f"node {node.id} hears {standing}")
        self._event(node, node.process, PlacementChanged(standing))

    def heavy(self, node, for_ns):
        """Tell a node that it will be busy for `for_ns`. 0 ends the heavy work."""
        self.say(f"node {node.id} is told of {for_ns / MS:.1f} ms of heavy work")
        until_ns = node.local(self.now) + for_ns if for_ns else 0
        self._event(node, node.process, HeavyWorkUntil(until_ns))

    def _beacon(self, node, process):
        """Deliver a beacon from the node's syncd, and schedule the next one."""
        if node.process != process or not node.gateway:
            return
        if node.syncd_up:
            applied = [
                Position(sender_id=sender, session=session, seq=seq)
                for (sender, session), seq in node.applied.items()
            ]
            beacon = SyncBeacon(
                synced=dict.fromkeys(self.lanes, node.synced),
                reasons={} if node.synced else dict.fromkeys(self.lanes, "behind"),
                applied=applied,
                stale_entries=0,
            )
            node.inbox.append(SyncdMessageReceived(beacon))
            self.pump(node)
        self.at(self.now + BEACON_NS, lambda: self._beacon(node, process))

    def carrier(self, node, down):
        """Set which of the node's segments have no carrier."""
        self.disturb(node.id)
        node.segments_down = down
        self.say(f"node {node.id} without carrier on {sorted(down)}")
        self._event(node, node.process, node.faults)

    def upstream(self, node, silent):
        """Set which upstream checks of the node, as (group, segment), get no answer.

        This does not count as a disturbance, because it is no excuse for losing a lease.
        """
        node.unanswered, node.unanswered_at = silent, self.now
        self.say(f"node {node.id} without an answer from {sorted(silent)}")
        self._event(node, node.process, node.faults)

    def report(self, node, faults):
        """Set the faults that the node's hafwd reports."""
        self.disturb(node.id)
        self.say(f"node {node.id} is told of {[fault.name for fault in faults]}")
        self._event(node, node.process, BlockedReported(tuple(faults)))

    def lack(self, node, *, unfit=False, unfiltered=False, routeless=frozenset()):
        """Set what the node lacks for forwarding. The defaults repair it."""
        self.disturb(node.id)
        node.unfit, node.unfiltered, node.routeless = unfit, unfiltered, routeless
        self.say(
            f"node {node.id} cannot forward: {unfit}, has no policy: {unfiltered}, "
            f"no default route: {sorted(routeless)}"
        )
        self._event(node, node.process, node.faults)

    def ask_voters(self, node, voters):
        """Ask a node to make `voters` the next voter set."""
        self.say(f"node {node.id} is asked for voters {voters.id}: {voters.members}")
        self._event(node, node.process, VoterChangeRequested("token", voters))

    def ask_epoch(self, node, index=GROUP):
        """Request a higher epoch on the holder, as a restarted syncd does."""
        group = node.core.groups.get(index) if node.core is not None else None
        if group is not None and group.proposer.held is not None:
            request = NewEpochRequest(
                group=index, held_epoch=group.proposer.held.epoch, reason="no registry"
            )
            self.say(f"node {node.id} is asked for a new epoch of {index}")
            self._event(node, node.process, SyncdMessageReceived(request))

"""The checkers of the lease simulation, which judge the nodes by their outputs.

They see gate writes in true time, the epoch logged for each lease won, and releases on the wire.
They know nothing about how the core decides.

The checkers apply to all configurations, except where `guarantees` replaces one.

- exclusive: Two announce deadlines are never open at the same real time. Two accept deadlines are
  open only after a release to a named node, for one lease at most, or for a stand-in.
- stand-in: A process opens its accept deadline alone for at most the longest lease and one more,
  and does not prolong that. It never does so with `quorum: strict`, or without a policy.
- epochs: Every opening of a gate has its own epoch, which is higher than all earlier ones. This is
  not checked once an era file has been lost.
- release: A node that releases to a named node has closed its announce deadline.
- position: The target of a move opens only after it has applied the old holder's stream or waited
  three leases, even if the release never reached it.
- synced: An unsynced node does not take a group that a synced node could have taken.
- upstream: A holder that gives a group away on its own does not choose a node whose upstream check
  has been failing for long. The exception is a holder that reaches no provider itself, if that
  node's other faults are a strict subset of its own.
- better off: A holder that cannot forward, or whose upstream check fails, gives the group to a
  healthier node.
- filtered: The gate of a node without a policy is closed.
- wire: Every field of a decoded datagram equals what was encoded.
- kept: No lease ends while its holder and a majority are undisturbed and have not restarted
  recently.
- somebody: After healing, a gateway becomes ACTIVE within 2 M and 20 leases, and stays ACTIVE, if
  `must_serve` requires a holder.
- settled: Once all nodes are healthy, a change of the voters ends and full voting returns, within
  the same time.

The checker *kept* has one exception: a node with a slow or failed disk may be left behind when a
change of the voter set coincides with other faults. The bound of *somebody* covers M, the five
leases that an unsynced candidate waits, and the second before a failed write of the era is
retried. The remainder allows for competing claims. With pledges the bound is 1.3 s longer,
because a stopping node waits to hand over its vote, and a look may have begun a long round.
"""

from cluster.lease.events import NEWCOMER, OwnFaults, VoterRecord
from cluster.lease.fitness import FAMILIES
from cluster.lease.move_requests import FORCE_MS
from cluster.lease.wire import LeaseRelease
from hafw.base.human import epoch_era, format_epoch
from hafw.config.sections import VoterSet
from tests.simulation.lease_node import (
    CALM_NS,
    DRIFT_PPM,
    GROUP,
    LEASE_NS,
    MS,
    NOT_WON,
    RESTART_WAIT_NS,
    SECOND_GROUP,
    UPSTREAM_NS,
    Given,
    Lane,
    Network,
    Node,
    Owed,
    ViolationError,
)

FIRST_SET = 3


class Judged:
    """The simulated nodes and network, with the history that the checkers need."""

    def __init__(self, rng, *, gateways, witnesses, spares=(), groups=1, first_set=FIRST_SET):
        """Create the nodes.

        `spares` are the nodes that are not voters at first. `groups` is 1, or 2 for a second group
        with the gateways in reverse order. `first_set` is the id of the founders' voter set.
        """
        self.rng = rng
        self.now = 0
        self.network = Network()
        self.network_disturbed_at = 0
        self.gateways = gateways
        self.everybody = tuple(sorted((*gateways, *witnesses)))
        founders = tuple(node for node in self.everybody if node not in spares)
        self.founders = VoterSet(id=first_set, members=founders)
        self.asked_sets: dict[int, VoterSet] = {}
        """The voter sets that were requested, by id."""
        orders = (gateways, gateways[::-1])[:groups]
        self.lanes = {
            index: Lane(index, order)
            for index, order in zip((GROUP, SECOND_GROUP), orders, strict=False)
        }
        self.nodes = {
            node: Node(
                node,
                tuple(self.lanes),
                gateway=node in gateways,
                ppm=rng.choice((-DRIFT_PPM, DRIFT_PPM, rng.randrange(-DRIFT_PPM, DRIFT_PPM))),
                offset_ns=rng.randrange(10**15),
            )
            for node in self.everybody
        }
        for node in self.nodes.values():
            node.record = VoterRecord(self.founders)
            if node.id in spares:  # A spare's cluster.yaml lists all nodes, including the spare.
                file = VoterSet(id=first_set, members=self.everybody)
                node.record = VoterRecord.newcomer(file)
        self.eras_lost = False
        """Whether an era file was lost. Epochs may then decrease, but leases must not overlap."""
        self.two_node = False
        self.stand_ins = 0
        self.stood = False
        """Whether any node has been given a placement from Raft."""
        self.trace: list[str] | None = None

    @property
    def takeovers(self):
        """The takeovers of all groups, as (true time, node, epoch)."""
        return [one for lane in self.lanes.values() for one in lane.takeovers]

    def say(self, text):
        """Add a line to the trace, if tracing is on."""
        if self.trace is not None:
            self.trace.append(f"{self.now / MS:10.3f}  {text}")

    def disturb(self, *nodes):
        """Record that the nodes suffered a fault now, which relaxes the liveness checks."""
        for node in nodes:
            self.nodes[node].disturbed_at = self.now

    # ---- queries ------------------------------------------------------------------------------

    def announces(self, node, group=GROUP):
        return node.gates[group].announces_until > self.now

    def holders(self, group=GROUP):
        return [node for node in self.gateways if self.announces(self.nodes[node], group)]

    def is_held(self, lane):
        for node in self.nodes.values():
            if node.gates[lane.index].announces_until > self.now:
                return True
        return False

    def accepts(self, node, group):
        return node.gates[group].accepts_until > self.now

    def served_by(self, nodes):
        """Return True if each group has an ACTIVE node among `nodes`."""
        return all(
            any(self.announces(self.nodes[node], group) for node in nodes) for group in self.lanes
        )

    def is_served(self, nodes):
        """Return True if `nodes`, which are cut off from the rest, have what `must_serve` says."""
        return self.served_by(nodes)

    def must_serve(self, nodes):
        """Return True if the guarantee promises a holder among these healthy, connected nodes.

        They need a gateway, and either a majority whose votes are not pledged to another node, or
        a gateway that has stored a pledge to itself.
        """
        gateways = [node for node in nodes if node in self.gateways and self.in_all_sets(node)]
        for gateway in gateways:
            if self._is_pledged(self.nodes[gateway].stored_pledge.giver, gateway):
                return True
        free = [node for node in nodes if self.nodes[node].stored_pledge.to in (0, *nodes)]
        return bool(set(gateways) & set(free)) and self.are_majority(free)

    def _is_pledged(self, voter, gateway):
        """Return True if the voter's disk has a pledge to the gateway, in the only voter set."""
        if not voter or not self._remembers(self.nodes[gateway]):
            return False
        pledge = self.nodes[voter].stored_pledge
        return pledge.to == gateway and pledge.voters_id == max(self._numbers_in_play())

    def sets_in_play(self):
        """Return the voter sets that nodes use or may come to use.

        Sets that are two or more behind the newest are left out, because no lease may depend on
        them.
        """
        found = {}
        for node in self.nodes.values():
            acting = node.core.view.voters if node.core is not None else None
            record = node.record
            for voters in (acting, *((record.current, record.next) if record else ())):
                if voters is not None:
                    found[voters.id, voters.members] = voters
        in_force = [node.core.view.voters.id for node in self.nodes.values() if node.core]
        in_force += [node.record.current.id for node in self.nodes.values() if node.record]
        return [voters for (number, _), voters in found.items() if number >= max(in_force) - 1]

    def _numbers_in_play(self):
        return frozenset(voters.id for voters in self.sets_in_play())

    def are_majority(self, nodes):
        """Return True if those of `nodes` that may vote are a majority of every set in play."""
        voting = {node for node in nodes if self._remembers(self.nodes[node])}
        return all(
            len(voting.intersection(voters.members)) >= voters.majority
            for voters in self.sets_in_play()
        )

    def voters_settled(self):
        """Return True if all running nodes use the same voters and none has a next set stored."""
        cores = [node.core for node in self.nodes.values() if node.core is not None]
        sets = {core.view.voters.members for core in cores}
        return len(sets) == 1 and all(core.voters.next is None for core in cores)

    def in_all_sets(self, node):
        return all(node in voters.members for voters in self.sets_in_play())

    @staticmethod
    def _remembers(node):
        record = node.record
        return record is not None and not record.lost and record.current.id != NEWCOMER

    # ---- checkers -----------------------------------------------------------------------------

    def note_release(self, node, envelope):
        """Check an envelope that `node` sends, and return True if it releases to a target."""
        found = False
        for message in envelope.messages:
            if type(message) is LeaseRelease and message.to:
                found = True
                if self.announces(node, message.group):
                    raise ViolationError(f"node {node.id} released with announce open")
                gate = node.gates[message.group]
                if gate.given_to != message.to:
                    self._check_gift(node, message)
                gate.given_to = message.to
                # A two-node target may ask no voter.
                if message.position is not None and not self.two_node:
                    self._note_given(node, message.position, message)
        return found

    def _note_given(self, node, position, release):
        heir, kept_until = self.nodes[release.to], node.gates[release.group].accepts_until
        heir.given[release.group] = Given(release.epoch, position, kept_until, heir.process)

    def note_owed(self, sender, peer, envelope):
        """Record the position that `peer` must apply because it has received a release."""
        settled = self.now - 4 * LEASE_NS
        if peer.core is None:
            return
        for message in envelope.messages:
            if (
                type(message) is LeaseRelease
                and message.to == peer.id
                and message.position is not None
                # A queued release might be read after the event that opens the gate.
                and not peer.inbox
                and max(peer.started_at, self.nodes[sender].started_at) < settled
            ):
                known = peer.owed.get(message.group)
                # A retransmission does not start the target's wait again.
                if known is None or (known.epoch, known.process) != (message.epoch, peer.process):
                    owed = Owed(message.epoch, message.position, self.now, peer.process)
                    peer.owed[message.group] = owed

    def store(self, node, group, announce_ns, accept_ns, won):
        """Write a node's gate deadlines and run the safety checks.

        `won` maps each group that the node has just won to the epoch and whether it is contiguous.
        """
        gate, lane = node.gates[group], self.lanes[group]
        epoch, contiguous = won.get(group, (0, False)) if won is not NOT_WON else (0, False)
        if announce_ns == 0 and accept_ns and gate.announce_ns:
            gate.shut_at = self.now
        if announce_ns:
            gate.given_to = 0
        was_standing_in = gate.stands_in == node.process and self.accepts(node, group)
        gate.stands_in = node.process if not announce_ns and accept_ns > gate.accept_ns else 0
        node.store(gate, announce_ns, accept_ns)
        if self.trace is not None:
            self._say_store(node, group, epoch)
        if gate.stands_in:
            self._check_stand_in(node, group, was_standing_in)
        if epoch:
            self._check_contiguous(node, lane, epoch, contiguous)
        if self.announces(node, group):
            self._check_filtered(node)
            self._check_exclusive(node, group)
            if epoch:
                self._check_epoch(node, lane, epoch)
                self._check_position(node, lane)
                self._check_synced(node, lane)
                lane.top_epoch, lane.holder = max(epoch, lane.top_epoch), node.id
                lane.takeovers.append((self.now, node.id, epoch))

    def _check_stand_in(self, node, group, was_standing_in):
        """Check a gate whose accept deadline has just been opened alone."""
        self.stand_ins += 1
        self.lanes[group].moved_at = self.now  # The holder may hand the group over.
        self._check_filtered(node)
        params = node.core.params
        if params.pledges is not None and not params.pledges.enabled:
            raise ViolationError(f"node {node.id} stands in, although the quorum is strict")
        if was_standing_in:
            raise ViolationError(f"node {node.id} prolongs its stand-in")
        bound_ns = (params.longest_ns + params.lease_ns) * 103 // 100
        if node.gates[group].accepts_until > self.now + bound_ns:
            raise ViolationError(f"node {node.id} stands in for too long")

    def _say_store(self, node, group, epoch):
        gate = node.gates[group]
        self.say(
            f"node {node.id} gate {group}:"
            f" announce {(gate.announces_until - self.now) / MS:.1f} ms,"
            f" accept {(gate.accepts_until - self.now) / MS:.1f} ms, {format_epoch(epoch)}"
            if gate.announce_ns
            else f"node {node.id} gate {group} {'stands in' if gate.stands_in else 'shut'}"
        )

    def _check_filtered(self, node):
        """Check that a node does not open its gate after it was told that no policy is loaded."""
        if node.unfiltered and node.disturbed_at < self.now and not node.late:
            told = not any(type(event) is OwnFaults for event in node.inbox)
            if told and node.paused_until <= self.now:
                raise ViolationError(f"node {node.id} opens its gate without a policy")

    def _check_exclusive(self, node, group):
        for other in self.nodes.values():
            if other is node:
                continue
            if self.announces(other, group):
                raise ViolationError(f"nodes {node.id} and {other.id} both announce {group}")
            if self.accepts(other, group) and not other.gates[group].stands_in:
                gate = other.gates[group]
                if not gate.given_to:
                    raise ViolationError(f"nodes {node.id} and {other.id} both accept, unplanned")
                # Accept is never renewed, so it must end within one lease after announce closed.
                if gate.accepts_until > gate.shut_at + other.lease_ns * 51 // 50:
                    raise ViolationError(f"node {other.id} accepts for longer than one lease")

    def _check_contiguous(self, node, lane, epoch, contiguous):
        """Check that a node whose lease is contiguous also won the previous one, even if too
        late.
        """
        last_epoch, last = lane.won_last
        if contiguous and epoch > last_epoch and last != node.id and not self.eras_lost:
            raise ViolationError(f"node {node.id} calls its lease contiguous, after node {last}")
        lane.won_last = max(lane.won_last, (epoch, node.id))
        lane.wins.append((self.now, node.id))

    def _check_epoch(self, node, lane, epoch):
        """Check that a gate opens under an epoch higher than all earlier ones."""
        if epoch <= lane.top_epoch and not self.eras_lost:
            raise ViolationError(
                f"node {node.id} opened under {format_epoch(epoch)} after "
                f"{format_epoch(lane.top_epoch)} of node {lane.holder}"
            )

    def _check_position(self, node, lane):
        """Check that a move's target has applied the old holder's stream before it opens.

        The target may open without it after waiting for three leases.
        """
        given = node.given.pop(lane.index, None)
        if given and given.epoch == lane.top_epoch and given.process == node.process:
            position = given.position
            applied = node.applied.get((position.sender_id, position.session), 0)
            if self.now < given.kept_until and applied < position.seq:
                raise ViolationError(f"node {node.id} opened without {position} of its voters")
        owed = node.owed.pop(lane.index, None)
        if owed is None or owed.epoch != lane.top_epoch or owed.process != node.process:
            return
        position = owed.position
        applied = node.applied.get((position.sender_id, position.session), 0)
        if self.now < owed.told_at + 3 * LEASE_NS and applied < position.seq:
            raise ViolationError(f"node {node.id} opened before it applied {position}")

    def _check_gift(self, node, release):
        """Check that a holder does not volunteer a group to a node whose upstream is long dead.

        Otherwise two nodes with dead upstreams would pass the group back and forth.
        """
        group, calm_from = release.group, self.now - CALM_NS
        target, lane = self.nodes[release.to], self.lanes[group]
        if (
            lane.moved_at  # A requested move may begin long after the request.
            or node.segments_down
            or not node.syncd_up
            or max(target.unanswered_at, target.disturbed_at, node.disturbed_at) > calm_from
            or self.network_disturbed_at > calm_from
        ):
            return
        has_fewer_faults = self._hard_faults(target) < self._hard_faults(node)
        if has_fewer_faults and not self._reaches_provider(node, group):
            return  # The target forwards what the holder cannot, so the group will not come back.
        if any(index == group for index, _ in target.unanswered):
            raise ViolationError(f"node {node.id} gave {group} to {target.id}, no better off")

    @staticmethod
    def _reaches_provider(node, group):
        """Return True if the node forwards at least one address family to a provider."""
        if node.unfit or node.unfiltered or node.routeless >= set(FAMILIES):
            return False
        return all(index != group for index, _ in node.unanswered)

    @staticmethod
    def _hard_faults(node):
        """Return the names of the node's faults, other than failing upstream checks."""
        faults = {f"no carrier on {segment}" for segment in node.segments_down}
        faults |= {f"no IPv{family} route" for family in node.routeless}
        if node.unfit:
            faults.add("forwarding off")
        if node.unfiltered:
            faults.add("no policy")
        return faults

    def look(self):
        """Run the periodic checks."""
        self.check_kept()
        self.check_better()

    def check_kept(self):
        """Check that no lease ends while its holder and a majority are healthy, even if a move
        waits.

        The check applies only if those nodes and the whole network have long been undisturbed, and
        no node has closed its gate for a hand-over. A slow or failed disk is no excuse, nor is a
        fault in another node's process.

        A voter that was in its restart wait when the lease was won, or had
        not yet written its era, counts only if disks are fast: a new claim needs an era on disk.
        """
        calm_from, network = self.now - CALM_NS, self.network
        for lane in self.lanes.values():
            if self.is_held(lane):
                lane.lost_in = None
            elif lane.lost_in is None:
                lane.lost_in = self._numbers_in_play()
                lane.lost_at = self.now
        if self.network_disturbed_at > calm_from or network.loss or network.slow or network.cut:
            return
        for lane in self.lanes.values():
            if lane.lost_in is None or not self._numbers_in_play() <= lane.lost_in:
                continue  # The group is held, or a newer voter set could not have kept it.
            gates = [node.gates[lane.index] for node in self.nodes.values()]
            if not any(gate.shut_at > calm_from for gate in gates):
                self._check_lost(lane, calm_from)

    def _check_lost(self, lane, calm_from):
        """Raise if the group has no holder although its last holder and a majority are healthy."""
        won_at, era = lane.takeovers[-1][0] if lane.takeovers else 0, epoch_era(lane.top_epoch)
        quick = all(
            node.disk_ns <= 50 * MS and node.disk_slow_until < self.now
            for node in self.nodes.values()
        )
        failed = any(node.disk_fails or node.disk_hangs for node in self.nodes.values())
        if (failed or not quick) and self.asked_sets:
            return  # A node that cannot store the next voter set in time stays in the old one.
        calm = [
            node.id
            for node in self.nodes.values()
            if node.core is not None
            and max(node.disturbed_at, node.unanswered_at) < calm_from
            and (quick or (node.started_at + RESTART_WAIT_NS < won_at and node.disk_era >= era))
            and not node.late
            # Keeping a lease needs no disk, but winning it back after another fault does.
            and (lane.lost_at == self.now or not (node.disk_fails or node.disk_hangs))
            and node.faults == OwnFaults()
        ]
        if 2 * len({*calm} & {*lane.renewed_by}) <= len(lane.renewed_by):
            return  # That set has lost its majority, and the next one may have come too late.
        if lane.holder not in calm:
            return
        is_in_maintenance = lane.holder in self.nodes[lane.holder].core.view.standing.out
        if is_in_maintenance and lane.lost_at < self.now:
            return  # It must keep a lease, but must not win one back after another fault.
        if self.in_all_sets(lane.holder) and self.are_majority(calm):
            raise ViolationError(f"node {lane.holder} lost its lease, and {calm} are well")

    def check_better(self):
        """Check that a holder that cannot forward, or has no upstream, yields to a healthier node.

        The check applies only if all nodes and the network have been undisturbed for long, and for
        longer than two nodes' upstream checks may disagree.
        """
        calm_from, network = self.now - CALM_NS - UPSTREAM_NS, self.network
        if self.network_disturbed_at > calm_from or network.loss or network.slow or network.cut:
            return
        if self.stood or all(node.faults == OwnFaults() for node in self.nodes.values()):
            return  # A node may be in maintenance, or no node has a fault.
        for node in self.nodes.values():
            if (
                node.core is None
                or max(node.disturbed_at, node.unanswered_at) > calm_from
                or node.segments_down
                or node.late
                or not (node.syncd_up and self._remembers(node))
                or node.disk_fails
                or node.disk_hangs
            ):
                return
        for lane in self.lanes.values():
            worse = {n for n in lane.order if self._is_worse_off(self.nodes[n], lane.index)}
            fit = [
                n
                for n in lane.order
                if n not in worse and self.nodes[n].synced and self.in_all_sets(n)
            ]
            holder = self.nodes.get(lane.holder)
            if (
                not lane.moved_at
                and fit
                and holder is not None
                and holder.id in worse
                and self.announces(holder, lane.index)
            ):
                raise ViolationError(f"node {holder.id} keeps {lane.index}, {fit} are better off")

    @staticmethod
    def _is_worse_off(node, group):
        lacks = node.unfit or node.unfiltered or bool(node.routeless)
        return lacks or any(at == group for at, _ in node.unanswered)

    def _check_synced(self, node, lane):
        """Check that an unsynced node does not take a group that a synced node could have taken.

        The check applies only in clear cases. Both nodes, a majority of voters, the network and
        their syncds must have been undisturbed for a synced candidate's head start plus the
        restart wait.
        """
        calm_from = self.now - CALM_NS
        if node.synced or node.id == lane.holder or self.network_disturbed_at > calm_from:
            return
        if lane.forced_at > calm_from - FORCE_MS * MS:
            return
        # These cuts are older than calm_from.
        cut = {end for pair in self.network.cut for end in pair}
        calm = [
            other.id
            for other in self.nodes.values()
            if other.core is not None
            and other.disturbed_at < calm_from
            and other.id not in cut
            and not (other.disk_hangs or other.core.era_error)
        ]
        better = [
            n for n in calm if n in self.gateways and self.nodes[n].synced and self.in_all_sets(n)
        ]
        if node.id in calm and better and self.are_majority(calm):
            raise ViolationError(f"unsynced node {node.id} claimed although {better} is synced")

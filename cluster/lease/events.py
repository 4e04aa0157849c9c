"""The lease core's parameters, its input events and its output effects."""

from __future__ import annotations

from typing import Annotated, Protocol

import msgspec

from cluster.lease.settling import SETTLE_MS, Subjects, files_digest, group_subjects
from cluster.lease.wire import TERM_MAX, U24, U63, AdvertisedVoters, Envelope, NodeId
from hafw.base.conditions import Condition
from hafw.base.ipc.messages import (
    Fault,
    MoveReply,
    MoveRequest,
    NearlySynced,
    NewEpochRequest,
    NoStandIn,
    Placement,
    PolicyInspects,
    PositionReply,
    RoleChange,
    SyncBeacon,
)
from hafw.config.attraction import created_interfaces, stand_in_obstacle
from hafw.config.model import ClusterConfig
from hafw.config.sections import DRIFT, LEASE_MS_MAX, RESTART_WAIT_MS, VoterSet

NS_PER_MS = 1_000_000
PPM = 1_000_000
UPSTREAM_BEATS = 3
REBOOT_WAITS = 10
"""A gateway that may be rebooting is awaited for this many times `lease.alone_after_s`."""
NEWCOMER = 0
"""The id of a new node's provisional voter set, taken from cluster.yaml. Nobody votes in it."""
FIRST_SET = 1
VOTER_ID_MAX = 62
SET_ID_MAX = (1 << 63) - 1


class Rng(Protocol):
    """The injected source of random numbers, such as `random.Random`."""

    def randrange(self, stop: int, /) -> int:
        """Return a random integer below the given bound."""


class GroupParams(msgspec.Struct, frozen=True):
    """A group's settings in the lease core.

    `order` has the candidates' ids, best first. `segments` has this node's (name, device) pairs.
    """

    index: int
    order: tuple[int, ...]
    segments: tuple[tuple[str, str], ...] = ()
    upstream_ns: int = 0
    """How long a peer's upstream checks must be better than ours before the group moves. Two nodes
    notice the same upstream change up to one check interval apart.
    """
    families: tuple[int, ...] = ()
    """The address families of the group's VIPs: 4, 6 or both."""
    name: str = ""
    weights: tuple[tuple[str, int], ...] = ()
    """The (segment, weight) pairs that differ from the default. An optional segment weighs 0."""
    virtual: tuple[tuple[str, str], ...] = ()
    """The (segment, interface) pairs of the interfaces that hafwd creates for the group."""
    subjects: Subjects = ()
    """What this node watches for the group, to tell what a new file changes."""
    heartbeat_segments: frozenset[str] = frozenset()
    """The group's segments that carry heartbeats between all its candidates."""
    look_segments: tuple[str, ...] = ()
    """The Ethernet segments with VIPs, required ones first (`cluster.lease.look`)."""
    ignore_conflicts: frozenset[str] = frozenset()
    """The segments on which other machines than gateways are known to answer for the VIPs."""
    upstream_segments: frozenset[str] = frozenset()
    """The segments with an upstream check, through which the group reaches its providers."""
    no_stand_in: NoStandIn | None = None
    """What in cluster.yaml keeps every BACKUP from standing in."""
    burst_ns: int = 0
    """How long a holder needs to announce all VIPs."""
    frames_digest: int = 0
    """A checksum of the announcements. A holder repeats them when they change."""

    @property
    def label(self) -> str:
        """The group's name for messages, or its index if it has no name."""
        return self.name or str(self.index)


def is_valid_voter_set(voters: VoterSet | AdvertisedVoters) -> bool:
    """Return True if a voter set is valid: ids in range, members ascending and distinct."""
    members = voters.members
    if not members or members != tuple(sorted(set(members))):
        return False
    return members[0] > 0 and members[-1] <= VOTER_ID_MAX and 0 <= voters.id <= SET_ID_MAX


class PledgeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node stores about pledged votes (`cluster.lease.pledges`).

    - `term`: the node's term as a gateway.
    - `giver`: the voter that has pledged its vote to this node for that term, or 0.
    - `forced`: True if an operator has told this node to run alone.
    - `to`, `to_term`: the gateway and the term for which this node has pledged its vote, or 0.
    - `voters_id`: the voter set in which `giver` and `to` are valid.
    - `agreed`: True if all nodes allowed pledges when they were last heard.
    - `asks`: True if the node wants a pledge. Storing this shows that it could give one back.
    """

    term: Annotated[int, msgspec.Meta(ge=1, le=TERM_MAX)] = 1
    giver: NodeId = 0
    forced: bool = False
    to: NodeId = 0
    to_term: Annotated[int, msgspec.Meta(ge=0, le=TERM_MAX)] = 0
    voters_id: int = 0
    agreed: bool = False
    asks: bool = False

    @property
    def is_engaged(self) -> bool:
        """True if the node does not vote by the ordinary rules."""
        return bool(self.giver or self.forced or self.to)


class PledgeParams(msgspec.Struct, frozen=True):
    """The settings for pledged votes. An operator can force a node even without `enabled`."""

    enabled: bool
    absent_ns: int
    """How long a voter must be absent before the ACTIVE gateway asks for a pledge."""
    reboot_ns: int
    """The same wait for a gateway that has stopped in an orderly way."""
    leave_ns_max: int = 2000 * NS_PER_MS
    """The longest that a stopping node waits to hand over its vote."""
    linger_ns: int = 500 * NS_PER_MS
    """How long a stopping node with a pledged vote waits to see whether its gateway stops too."""
    partner: int = 0
    """The gateway with which this one may fall back to the two-node rules, or 0 (ADR 0014)."""
    needed_ns_max: int = 30_000 * NS_PER_MS
    """What replaces `leave_ns_max` while the last gateway would stop without that vote."""
    lone_takeover: bool = False
    """Whether a look on the wire lets this gateway replace `partner` (ADR 0073)."""


class VoterRecord(msgspec.Struct, frozen=True):
    """The voter state that a node stores on disk: the current set and the pending one.

    `lost` is True if the node once lost this state. It then does not vote
    (`cluster.lease.voters`).
    """

    current: VoterSet
    next: VoterSet | None = None
    lost: bool = False
    pledge: PledgeRecord = PledgeRecord()

    @classmethod
    def newcomer(cls, founders: VoterSet) -> VoterRecord:
        """Return the record of a new node, which knows the voters only from cluster.yaml."""
        return cls(VoterSet(id=NEWCOMER, members=founders.members))


class DelayRecord(msgspec.Struct, frozen=True):
    """A delay that ended `age_ns` ago, and that keeps the lease long for `held_ns` from then."""

    delay_ns: U63
    age_ns: U63
    held_ns: U63


class TuningRecord(msgspec.Struct, frozen=True):
    """The lease that a node wants, and the last delay that needed each length in milliseconds."""

    lease_ms: U24
    delays: dict[int, DelayRecord] = {}
    wait: TuningRecord | None = None
    """The same for the wait for a sign of life."""


class DampingParams(msgspec.Struct, frozen=True):
    """Flap damping settings: the losses that damp a node, and the stable time that clears it."""

    losses: int
    quiet_ns: int
    quiet_ns_max: int


def is_unicast_link(config: ClusterConfig, node_name: str, link: str) -> bool:
    """Return True if a link carries no multicast, because it is routed, IPv6 or on a segment."""
    if link in config.segment_links:
        return True  # A switch would flood every pulse to all hosts.
    return link in config.routed.links or config.nodes[node_name].links[link].address.version == 6


def _heartbeat_segments(config: ClusterConfig, group_name: str) -> frozenset[str]:
    """Return the group's segments that are not silent and have IPv4 on each candidate."""
    group = config.groups[group_name]
    segments = frozenset(group.segments) - config.silent_segments
    for candidate in group.order:
        ports = config.nodes[candidate].segments
        segments &= {name for name, port in ports.items() if port.ipv4 is not None}
    return segments


def _look_segments(config: ClusterConfig, group_name: str) -> tuple[str, ...]:
    """Return the segments on which the group's holder answers ARP or neighbour discovery."""
    group = config.groups[group_name]
    names = [name for name in group.vips if name not in config.routed.segments]
    return tuple(sorted(names, key=lambda name: (name in group.optional_segments, name)))


def _pledge_params(config: ClusterConfig, node_name: str) -> PledgeParams | None:
    """Return the settings for pledged votes, or None in two-node mode."""
    if config.quorum == "two-node":
        return None
    absent_ns = config.lease.alone_after_s * 1000 * NS_PER_MS
    gateways = {name: node.id for name, node in config.nodes.items() if node.role == "gateway"}
    partner = 0
    if config.falls_back and node_name in gateways:
        [partner] = [node_id for name, node_id in gateways.items() if name != node_name]
    enabled = config.quorum != "strict"
    return PledgeParams(
        enabled,
        absent_ns,
        REBOOT_WAITS * absent_ns,
        partner=partner,
        lone_takeover=config.quorum == "take-over",
    )


class LeaseParams(msgspec.Struct, frozen=True):
    """The configuration of the lease core, with times in nanoseconds of the node's own clock.

    `voters` is the set with which the cluster was founded. `nodes` lists all nodes, voters or not,
    and defaults to the founders.
    """

    node_id: int
    gateway: bool
    voters: VoterSet
    groups: tuple[GroupParams, ...]
    heartbeat_ns: int
    lease_ns: int
    """The lease unless it is tuned. Every wait for a peer's silence is measured against it."""
    restart_wait_ns: int = RESTART_WAIT_MS * NS_PER_MS
    lease_ns_max: int = LEASE_MS_MAX * NS_PER_MS
    """The longest lease that every voter grants, and that `restart_wait_ns` covers."""
    beacon_ns: int = 20 * NS_PER_MS
    announce_interval_ns: int = 1000 * NS_PER_MS
    drift_ppm: int = int(DRIFT * PPM)
    two_node: bool = False
    """True for two voters, of which one may decide alone (`cluster.lease.two_node`)."""
    nodes: tuple[int, ...] = ()
    damping: DampingParams | None = None
    node_names: tuple[tuple[int, str], ...] = ()
    """The (id, name) pairs of the nodes, for messages."""
    files_digest: int = 0
    """A digest of how cluster.yaml weighs faults, for heartbeats (`cluster.lease.settling`)."""
    settle_ns: int = SETTLE_MS * NS_PER_MS
    rest_beacon_ns: int = 0
    """The interval between hafw-syncd's beacons while it is at rest."""
    earlier_lease_ns: int = 0
    """The longest lease that an earlier process of this node may have granted or held."""
    unicast: bool = False
    """True if no link carries multicast, so that each peer gets a heartbeat of its own."""
    longest_is_stored: bool = True
    """False if `longest_ns` could not be stored for the next process at the start."""
    pledges: PledgeParams | None = None
    """None if this node takes no part in pledges, as in two-node mode."""
    is_tuned: bool = False
    """True if the nodes choose the length of leases (`cluster.lease.tuning`)."""
    move_window_ns: int = 0
    """How long a move counts against further ones (`cluster.lease.move_budget`)."""
    stand_in_wait_ms: int = 0
    """A fixed wait for a sign of life, or 0 if the wait tunes itself."""

    @classmethod
    def from_config(cls, config: ClusterConfig, node_name: str) -> LeaseParams:
        """Derive one node's lease parameters from cluster.yaml."""
        node = config.nodes[node_name]
        created = created_interfaces(config, node_name)
        return cls(
            node_id=node.id,
            gateway=node.role == "gateway",
            voters=config.voters,
            nodes=tuple(sorted(node.id for node in config.nodes.values())),
            groups=tuple(
                GroupParams(
                    group.index,
                    tuple(config.nodes[name].id for name in group.order),
                    tuple(
                        (segment, node.segments[segment].device)
                        for segment in group.segments
                        if segment in node.segments
                    ),
                    max((upstream.interval_ms for upstream in group.upstream.values()), default=0)
                    * NS_PER_MS
                    + UPSTREAM_BEATS * config.lease.heartbeat_ms * NS_PER_MS,
                    tuple(sorted(config.families_of(group))),
                    group_name,
                    weights=(
                        *group.segment_weights.items(),
                        *((segment, 0) for segment in group.optional_segments),
                    ),
                    virtual=tuple(
                        (interface.segment, interface.name)
                        for interface in created
                        if interface.group == group_name
                    ),
                    subjects=group_subjects(config, group_name, node_name),
                    heartbeat_segments=_heartbeat_segments(config, group_name),
                    look_segments=_look_segments(config, group_name),
                    ignore_conflicts=frozenset(group.ignore_conflicts),
                    upstream_segments=frozenset(group.upstream),
                    no_stand_in=stand_in_obstacle(config, group_name),
                )
                for group_name, group in config.groups.items()
            ),
            node_names=tuple((node.id, name) for name, node in config.nodes.items()),
            heartbeat_ns=config.lease.heartbeat_ms * NS_PER_MS,
            lease_ns=config.lease.base_ms * NS_PER_MS,
            beacon_ns=config.sync.beacon_ms * NS_PER_MS,
            rest_beacon_ns=config.sync.rest_beacon_ms * NS_PER_MS,
            announce_interval_ns=int(config.lease.announce_interval_s * 1e9),
            unicast=all(is_unicast_link(config, node_name, link) for link in node.links),
            two_node=config.quorum == "two-node",
            is_tuned=config.tunes_lease,
            files_digest=files_digest(config),
            pledges=_pledge_params(config, node_name),
            damping=DampingParams(
                config.damping.losses,
                config.damping.quiet_s * 1000 * NS_PER_MS,
                config.damping.quiet_s_max * 1000 * NS_PER_MS,
            )
            if config.damping.losses
            else None,
        )

    @property
    def longest_ns(self) -> int:
        """The longest lease that this process requests or grants."""
        return max(self.lease_ns, self.lease_ns_max)

    @property
    def may_take_over_alone(self) -> bool:
        """True if this gateway may use `Ground.WIRE`. That needs a look for each of its groups."""
        if self.pledges is None or not self.pledges.lone_takeover:
            return False
        return all(group.look_segments for group in self.groups if self.node_id in group.order)

    @property
    def step_ns(self) -> int:
        """The unit of waits that do not protect a lease: the lease, up to `lease_ns_max`."""
        return min(self.lease_ns, self.lease_ns_max)

    def wait_after_ns(self, lease_ns: int) -> int:
        """Return M, the wait that outlasts this process's leases and one of `lease_ns`."""
        return self.restart_wait_ns + max(lease_ns, self.longest_ns) - self.lease_ns_max

    def label(self, node_id: int) -> str:
        """Return a node's name for messages, or ``node ID`` if cluster.yaml does not have it."""
        return dict(self.node_names).get(node_id, f"node {node_id}")

    def shorter(self, duration_ns: int) -> int:
        """Shorten a duration by the clock drift, to T(1-ε): the time that a holder may use."""
        return duration_ns - -(-duration_ns * self.drift_ppm // PPM)

    def longer(self, duration_ns: int) -> int:
        """Lengthen a duration by the clock drift, to T(1+ε): the time that a voter must wait."""
        return duration_ns + -(-duration_ns * self.drift_ppm // PPM)


# ---- events ---------------------------------------------------------------------------------


class EnvelopeReceived(msgspec.Struct, frozen=True):
    """The event that an authenticated envelope has arrived from a peer.

    `now_ns` must be read after the envelope was received. A grant counts from that time, and would
    end too early if it were dated before the request was sent.
    """

    sender: int
    envelope: Envelope


class SyncdMessageReceived(msgspec.Struct, frozen=True):
    """The event that a message has arrived from the local hafw-syncd."""

    message: SyncBeacon | NearlySynced | PositionReply | NewEpochRequest


class EraPersisted(msgspec.Struct, frozen=True):
    """The event that `era` is on disk, with both the file and its directory fsynced."""

    era: int


class EraFailed(msgspec.Struct, frozen=True):
    """The event that the era file could not be written."""

    era: int
    error: str


class VotersPersisted(msgspec.Struct, frozen=True):
    """The event that `record` is in the voters file, and fsynced."""

    record: VoterRecord


class VotersFailed(msgspec.Struct, frozen=True):
    """The event that the voters file could not be written."""

    error: str


class VoterChangeRequested(msgspec.Struct, frozen=True):
    """A local request to make `voters` the next voter set. `ReplyVoters` returns `token`.

    The client repeats the request until the change is complete.
    """

    token: str
    voters: VoterSet


class RunAloneRequested(msgspec.Struct, frozen=True):
    """An operator's request to make this node the sole voter. `ReplyVoters` returns `token`."""

    token: str
    dry_run: bool = False


class MoveRequested(msgspec.Struct, frozen=True):
    """A local request to move a group. `ReplyMove` returns `token`."""

    token: str
    request: MoveRequest


class StopRequested(msgspec.Struct, frozen=True):
    """A request to stop cleanly: close the gates, release the leases and claim no more.

    The node still votes until `LeaseCore.may_exit` is True.
    """


class OwnFaults(msgspec.Struct, frozen=True):
    """The complete set of local faults that currently affect forwarding on this node.

    - `dead`: segments without carrier.
    - `absent`: those of the dead segments whose interface does not exist.
    - `unanswered`: failing upstream checks, as (group, segment).
    - `unfit`: any other fault, as (group, reason).
    - `unfiltered`: True if no policy is loaded, so that nothing may pass.
    - `routeless`: address families without a default route, which the peers may lack too.
    - `by_management`: address families whose only default route leaves by a management port.
    - `by_own_device`: address families whose default route leaves by a device that the peers need
      not have, such as an undeclared tunnel.
    """

    dead: frozenset[str] = frozenset()
    unanswered: frozenset[tuple[int, str]] = frozenset()
    unfit: tuple[tuple[int, Condition], ...] = ()
    unfiltered: bool = False
    routeless: frozenset[int] = frozenset()
    absent: frozenset[str] = frozenset()
    by_management: frozenset[int] = frozenset()
    by_own_device: frozenset[int] = frozenset()


class BlockedReported(msgspec.Struct, frozen=True):
    """hafwd's report of all the faults that it has found."""

    faults: tuple[Fault, ...]


class HeavyWorkUntil(msgspec.Struct, frozen=True):
    """The event that the machine is busy until `until_ns` (0 when the work is done).

    Renewals may be late meanwhile, so holders ask for long leases.
    """

    until_ns: int


class RevisionReported(msgspec.Struct, frozen=True):
    """The event that hafwd has loaded the revision with this sort key."""

    revision: int


class PlacementChanged(msgspec.Struct, frozen=True):
    """The event that hafwd has passed on the candidate ranking that Raft agreed on."""

    standing: Placement


class Reconfigured(msgspec.Struct, frozen=True):
    """The event that this node has taken another cluster.yaml, with the same nodes and timers.

    `faults` are the node's faults by the new file. The other fields are those of `LeaseParams`.
    """

    groups: tuple[GroupParams, ...]
    damping: DampingParams | None
    files_digest: int
    faults: OwnFaults
    pledges: PledgeParams | None = None
    """None if the settings for pledged votes stay as they are."""


class UnreadableDatagram(msgspec.Struct, frozen=True):
    """The event that an undecodable datagram has arrived which almost certainly is a peer's.

    It came over a link or was signed with our key. The peer has another key or release, but it is
    alive.
    """


class MulticastReceived(msgspec.Struct, frozen=True):
    """The event that the multicast of exactly these peers now arrives over every path."""

    peers: frozenset[int]


class PulseSettings(msgspec.Struct, frozen=True):
    """What the steady state needs to know from the shell (`cluster.lease.steady`)."""

    key: bytes
    links: dict[int, int]
    """For each peer, a bit for each link that it shares with this node."""
    heartbeat_ns: int
    """The interval of heartbeats during a rest."""
    calm_ns: int
    """How long nothing must have changed before the steady state begins."""


class PulsesAllowed(msgspec.Struct, frozen=True):
    """The event that the shell can exchange pulses from now on, or with None that it cannot."""

    settings: PulseSettings | None


class ForeignAnswer(msgspec.Struct, frozen=True):
    """A claim to a VIP that was not sent from the group's virtual MAC.

    It `may_be_gateway` if a holder's claim can look like it, as on a segment in `own_mac`.
    """

    segment: str
    vip: str
    mac: str
    may_be_gateway: bool


class LookResult(msgspec.Struct, frozen=True):
    """The event that a group's latest `LookRound` is over. Nothing in it is authenticated.

    - `vip`: a VIP that was claimed from the group's virtual MAC, or empty.
    - `rival`: True if a holder has answered with its mark, or a gateway of a better rank looks.
    - `segment`, `mac`: where that gateway is.
    - `foreign`: the other claims to the VIPs, of which `cluster.lease.look` disregards some.
    - `neighbour`: True if a host has answered this node, or has asked for a VIP.
    - `expects_neighbour`: False if this node knows of no router that should have answered.
    - `unsent`: True if no request could be sent, so that the silence means nothing.
    - `ends_pass`: False if the budget for ARP has left segments for the next round.
    """

    group: int
    vip: str = ""
    rival: bool = False
    segment: str = ""
    mac: str = ""
    neighbour: bool = False
    expects_neighbour: bool = True
    unsent: bool = False
    foreign: tuple[ForeignAnswer, ...] = ()
    ends_pass: bool = True


class SignsOfLife(msgspec.Struct, frozen=True):
    """The event that exactly these holders answer, after a silence of up to `silence_ns`."""

    answering: frozenset[int]
    silence_ns: int = 0


class HolderSilent(msgspec.Struct, frozen=True):
    """The event that a holder's kernel has left the requests of `waited_ns` unanswered."""

    node: int
    waited_ns: int


class StandInCarried(msgspec.Struct, frozen=True):
    """The event that the gate has let in a unicast frame since the group's last `Attract`."""

    group: int


Event = (
    EnvelopeReceived
    | SignsOfLife
    | HolderSilent
    | StandInCarried
    | PolicyInspects
    | LookResult
    | PulsesAllowed
    | MulticastReceived
    | SyncdMessageReceived
    | EraPersisted
    | EraFailed
    | VotersPersisted
    | VotersFailed
    | VoterChangeRequested
    | RunAloneRequested
    | MoveRequested
    | StopRequested
    | OwnFaults
    | BlockedReported
    | PlacementChanged
    | HeavyWorkUntil
    | RevisionReported
    | Reconfigured
    | UnreadableDatagram
)


# ---- effects --------------------------------------------------------------------------------


class SendEnvelope(msgspec.Struct, frozen=True):
    """The effect of signing an envelope and sending it to node `to` (0 for all).

    It goes over every link, and over every segment too if `everywhere` is set; otherwise the
    segments take turns. An envelope for all nodes is sent by multicast, and by unicast to the
    peers that are not in `multicast_only`. It must leave after the core was called, because a
    holder's deadline counts from the `now_ns` of that call.
    """

    to: int
    envelope: Envelope
    everywhere: bool = True
    multicast_only: frozenset[int] = frozenset()


class SendPulse(msgspec.Struct, frozen=True):
    """The effect of sending a signed pulse to node `to` (0 for all), over every link."""

    datagram: bytes
    to: int = 0


class SetGate(msgspec.Struct, frozen=True):
    """The effect of storing a group's absolute gate deadlines, where 0 means closed.

    When opening, accept is stored first. When closing, announce is stored first.
    """

    group: int
    announce_ns: int
    accept_ns: int


class Announce(msgspec.Struct, frozen=True):
    """The effect of sending gratuitous ARP and unsolicited NA for the group's VIPs."""

    group: int


class Attract(msgspec.Struct, frozen=True):
    """The effect of moving the group's virtual MAC to this node's ports, without naming a VIP."""

    group: int


class PersistEra(msgspec.Struct, frozen=True):
    """The effect of writing the era file in the background, up to `EraPersisted` or
    `EraFailed`.
    """

    era: int


class PersistTuning(msgspec.Struct, frozen=True):
    """The effect of storing a record for the next process, in the background and if possible."""

    record: TuningRecord


class PersistVoters(msgspec.Struct, frozen=True):
    """The effect of writing the voters file in the background.

    The result is `VotersPersisted` or `VotersFailed`.
    """

    record: VoterRecord


class ReplyVoters(msgspec.Struct, frozen=True):
    """The effect of answering a voter set request. `reason` is empty unless it was refused."""

    token: str
    reason: str


class NotifySyncd(msgspec.Struct, frozen=True):
    """The effect of sending this node's role in a group to the local hafw-syncd."""

    message: RoleChange


class RequestPosition(msgspec.Struct, frozen=True):
    """The effect of asking the local hafw-syncd for its stream position, during a planned move."""

    group: int
    epoch: int


class ReplyMove(msgspec.Struct, frozen=True):
    """The effect of sending the outcome of a move to the local client that `token` identifies."""

    token: str
    reply: MoveReply


class LogEvent(msgspec.Struct, frozen=True):
    """The effect of logging an event, with a stable name and fields."""

    event: str
    facts: tuple[tuple[str, int | str | bool], ...] = ()


class LookRound(msgspec.Struct, frozen=True):
    """The effect of asking for a group's VIPs. `LookResult` follows after `length_ns`.

    If the round `competes`, the requests make gateways with a worse rank stand back. The look
    always listens on the group's lines, and sends there if the round `asks_lines`. A round
    continues the pass of ARP requests if it `asks_by_arp`.
    """

    group: int
    segments: tuple[str, ...]
    length_ns: int
    competes: bool
    asks_neighbours: bool
    asks_lines: bool = False
    asks_by_arp: bool = True


Effect = (
    SendEnvelope
    | LookRound
    | SendPulse
    | SetGate
    | Announce
    | Attract
    | PersistEra
    | PersistTuning
    | PersistVoters
    | NotifySyncd
    | RequestPosition
    | ReplyMove
    | ReplyVoters
    | LogEvent
)

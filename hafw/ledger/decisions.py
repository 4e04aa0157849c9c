"""The data types of revisions, and the messages that gateways exchange about them. Pure.

A pack (`hafw.policy.sources`) is named by its SHA-256. Readers skip unknown fields, so that
different releases understand each other.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.lists.cluster_time import ClockReading, Time
from hafw.lists.refreshes import RefreshRecord

HISTORY_MAX = 20
ANCESTORS_MAX = 1000
ALIASES = range(10_000_000, 100_000_000)
MERGE_AUTHOR = "automatic merge"
"""The author of a revision that repeats the changes of overruled ones."""
UNDONE = " undone"
"""The ending of a `Decision.cluster_id` that stands for the text before an undone revision."""
PackName = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")]


def content_hash(content: bytes) -> str:
    """Return the SHA-256 of the content in hex, which is the name of a pack."""
    return hashlib.sha256(content).hexdigest()


def rank_number(rank: str) -> int:
    """Return a number below 2^63 that sorts like a `Decision.rank`, or 0 for no valid rank."""
    parts = re.fullmatch(r"([0-9]{20}) ([0-9a-f]{6})[0-9a-f]* ([01])", rank)
    if parts is None:
        return 0
    step = min(int(parts[1]), (1 << 38) - 1)
    return step << 25 | int(parts[2], 16) << 1 | int(parts[3])


class Revision(msgspec.Struct, frozen=True):
    """One numbered version of the cluster's policy, cluster.yaml and services' files.

    `back` is the pack that was in force before. With `confirm_s` the revision is on trial.
    Unless it is confirmed in that time, `undone` gets the reason and `back` is in force again.
    """

    number: int
    pack: PackName
    back: PackName = ""
    hash: str = ""
    rules: int = 0
    file: str = ""
    by: str = ""
    at_s: float = 0.0
    confirm_s: float = 0.0
    undone: str = ""
    keeps_flows: bool = False
    """True if an operator ended the trial, and no timer or failure."""
    is_rollback: bool = False
    """True if this repeats an earlier revision, without reading `file` again."""
    cluster: PackName = ""
    """The name of the stored cluster.yaml; empty until `hafwctl config apply` has changed it."""
    cluster_id: str = ""
    """The id of the decision that brought `cluster`. A node takes the text once for each id, so
    that a later policy does not revert an edit that was made by hand.
    """
    cluster_back: PackName = ""
    """The cluster.yaml that was in force before. It is empty if `cluster` is only inherited."""
    cluster_file: str = ""
    restart_s: float = 0.0
    """The time that a trial gets for its rolling restart, before `confirm_s` counts."""
    services: PackName = ""
    services_back: PackName = ""
    """The bundle with the services' files, and the one before it. They are equal if inherited."""
    comment: str = ""
    """The operator's words."""

    @property
    def packs(self) -> list[str]:
        """The names of all stored files that are needed to load this revision or to undo it."""
        names = [self.pack, self.back, self.cluster, self.cluster_back]
        names += [self.services, self.services_back]
        return [name for name in names if name]

    @property
    def alias(self) -> int:
        """A second number, which differs between revisions that separated gateways numbered alike.

        It depends only on fields that every release passes on. A confirmation changes it, because
        a confirmation can be overruled too.
        """
        identity = self.number, self.pack, self.by, float(self.at_s), bool(self.confirm_s)
        digest = content_hash(msgspec.msgpack.encode(identity))
        return ALIASES[int(digest, 16) % len(ALIASES)]

    def changed_files(self) -> list[str]:
        """Return which of "cluster", "policy" and "services" differ from the revision before."""
        parts = {"cluster": self.cluster_back, "policy": self.back not in ("", self.pack)}
        parts["services"] = self.services != self.services_back
        return [name for name in parts if parts[name]]


class FlowOptions(msgspec.Struct, frozen=True):
    """What an operator wants for the connections that a change refuses (ADR 0067)."""

    keep: bool = False
    sessions: tuple[str, ...] = ()
    """The ssh sessions to spare, each as its client's address and port."""

    def joined(self, other: FlowOptions) -> FlowOptions:
        """Return options that spare the connections of both."""
        return FlowOptions(self.keep or other.keep, (*self.sessions, *other.sessions))


DEFAULT_FLOW_OPTIONS = FlowOptions()


class Decision(msgspec.Struct, frozen=True):
    """The cluster's agreed history of revisions, newest last.

    Raft stores only `step` and the random `id`. At step 0 there is no revision, and each gateway
    loads its own file.
    """

    step: int = 0
    id: str = ""
    history: Annotated[tuple[Revision, ...], msgspec.Meta(min_length=1)] = (Revision(0, ""),)
    ancestors: tuple[int, ...] = ()
    """The aliases of the revisions that have left the history through age, newest last."""
    flows: FlowOptions = DEFAULT_FLOW_OPTIONS
    """The options of the operator who has made this decision, or has undone it."""

    @property
    def last(self) -> Revision:
        """The newest revision."""
        return self.history[-1]

    @property
    def rank(self) -> str:
        """A sort key for decisions. The higher one wins, whoever reports it and however late."""
        return f"{self.step:020} {self.id} {bool(self.last.undone):d}"

    @property
    def pack(self) -> str:
        """The name of the pack that should be in force."""
        return self.last.back if self.last.undone else self.last.pack

    @property
    def on_trial(self) -> bool:
        """True if the newest revision still awaits confirmation."""
        return bool(self.last.confirm_s) and not self.last.undone

    @property
    def in_force(self) -> int:
        """The number of the revision that should be in force."""
        return (self.revision_of(self.pack) or self.last).number

    @property
    def cluster(self) -> str:
        """The name of the cluster.yaml that should be in force, or "" for each node's own."""
        return (self.last.undone and self.last.cluster_back) or self.last.cluster

    @property
    def services(self) -> str:
        """The name of the bundle with the services' files that should be in force, or ""."""
        return self.last.services_back if self.last.undone else self.last.services

    @property
    def cluster_id(self) -> str:
        """The id under which nodes take `cluster`."""
        last = self.last
        return last.cluster_id + (UNDONE if last.undone and last.cluster_back else "")

    @property
    def cluster_on_trial(self) -> bool:
        """True if `cluster` still awaits confirmation."""
        return self.on_trial and bool(self.last.cluster_back)

    @property
    def replaced_cluster(self) -> str:
        """The name of the cluster.yaml that the last change has replaced, or "" if none."""
        last = self.last
        return last.cluster_back and (last.cluster if last.undone else last.cluster_back)

    def cluster_during(self, number: int) -> str:
        """Return the name of a revision's cluster.yaml, or "" if no change has followed."""
        for revision in self.history:
            if revision.cluster_back and revision.number >= number:
                return revision.cluster if revision.number == number else revision.cluster_back
        return ""

    def state_of(self, one: Revision) -> str:
        """Return a revision's state for the history: undone, on trial, in force or replaced."""
        if one.undone:
            return f"undone: {one.undone}"
        if one.confirm_s:
            return "on trial"
        return "in force" if one == self.revision_of(self.pack) else "replaced"

    def revision_of(self, pack: str) -> Revision | None:
        """Return the newest revision with this pack, preferring one that was not undone, or
        None.
        """
        found = [revision for revision in self.history if revision.pack == pack]
        return max(
            found, key=lambda revision: (not revision.undone, revision.number), default=None
        )

    def numbered(self, number: int) -> Revision:
        """Return the revision with this number. Raises RefusedError if there is none."""
        for revision in self.history:
            if revision.number == number and revision.pack:
                return revision
        raise RefusedError(f"there is no revision {number}: hafwctl config history")

    def successor(self, step: int, id_: str, history: tuple[Revision, ...]) -> Decision:
        """Return the decision for a history that continues this one, within the size limits."""
        expired = [revision.alias for revision in history[:-HISTORY_MAX]]
        ancestors = (*self.ancestors, *expired)
        return Decision(step, id_, history[-HISTORY_MAX:], ancestors[-ANCESTORS_MAX:])

    def undo(
        self, why: str, *, keep_flows: bool = False, flows: FlowOptions = DEFAULT_FLOW_OPTIONS
    ) -> Decision:
        """Return a copy in which the newest revision is marked as undone for the reason
        `why`.
        """
        undone = replace(self.last, undone=why, keeps_flows=keep_flows)
        return replace(self, history=(*self.history[:-1], undone), flows=flows)


class OverruledRevision(msgspec.Struct, frozen=True):
    """A revision that was applied, and that the winning decision does not know (ADR 0003)."""

    original: Revision = msgspec.field(name="generation")
    acknowledged_by: str = ""
    is_mergeable: bool = False
    """False if an earlier release has found it. Its operator may have given the changes up."""
    conflicts: tuple[str, ...] = ()
    """The files whose changes could not be merged."""

    @property
    def awaits_merge(self) -> bool:
        """True until its changes have been merged, found to conflict, or acknowledged."""
        return self.is_mergeable and not (self.conflicts or self.acknowledged_by)

    @property
    def state(self) -> str:
        """The revision's state for the history."""
        state = f"overruled: was revision {self.original.number}"
        if self.acknowledged_by == MERGE_AUTHOR:
            state += ", merged"
        elif self.acknowledged_by:
            state += f", acknowledged by {self.acknowledged_by}"
        return state


class LocalPolicy(msgspec.Struct, frozen=True):
    """The policy of a local revision: one that a gateway has decided alone, and does not offer."""

    pack: PackName
    flows: FlowOptions = DEFAULT_FLOW_OPTIONS


class PolicyLedger(msgspec.Struct, frozen=True):
    """A gateway's persistent record of the policy decisions that it knows and has loaded."""

    head: Decision = Decision()
    offers: tuple[Decision, ...] = ()
    """Decisions that all gateways have tested and that wait for Raft."""
    trial_ends: float = 0.0
    """When the current trial ends, in seconds of CLOCK_BOOTTIME."""
    followed: str = ""
    """The rank of the decision that was loaded last, or in whose place `local` was loaded."""
    local: LocalPolicy | None = None
    """What this gateway runs in place of the head's policy, until the next decision."""
    file_hash: str = ""
    """The hash of that file when a revision was last loaded. A different hash means it was
    edited.
    """
    version: int = 1
    leads: str = ""
    """The id of a revision that this gateway has offered, and must watch until it is taken."""
    led_nodes: tuple[str, ...] = ()
    """The nodes that have checked that revision."""
    extends_until: float = 0.0
    """Until when, in seconds of CLOCK_BOOTTIME, this gateway may restart that revision's trial."""
    overruled: tuple[OverruledRevision, ...] = ()
    """The revisions that have lost against another decision, oldest first."""
    decided_alone: str = ""
    """The id of a decision that this gateway has ranked by its cluster time, until it meets
    another gateway or boots.
    """

    @property
    def pack(self) -> str:
        """The name of the pack that this gateway should run, or "" for that of revision 0."""
        return self.local.pack if self.local else self.head.pack

    def decision_with(self, number: int | None) -> Decision:
        """Return the decision in which to look up a revision's number and its files.

        That is the head, unless the number is the alias of an overruled revision.
        """
        for revision in self.overruled:
            if revision.original.alias == number:
                renumbered = replace(revision.original, number=number)
                return Decision(self.head.step, self.head.id, (renumbered,))
        return self.head


class _Request(msgspec.Struct, frozen=True, tag=True):
    """The base of the requests between gateways, whose tags are part of the wire format."""


class AnnounceDecision(_Request, frozen=True, tag="Tell"):
    """A request that announces the sender's newest decision. The answer has the receiver's, and
    whether it is loaded.
    """

    head: Decision
    restart_trial: bool = False
    """The apply is still waiting for gateways to load `head`, so its trial period starts again."""
    overruled: tuple[OverruledRevision, ...] = ()
    clock: ClockReading | None = None
    awaits_load: bool = False
    """The receiver may delay its answer briefly, until it has loaded `head` or failed to."""


class TryPack(_Request, frozen=True, tag="Try"):
    """A request to compile a pack and dry-run it against the kernel. The answer has `facts`."""

    pack: PackName


class TryRevision(_Request, frozen=True):
    """A request to test a stored cluster.yaml, and a pack with it. The answer has `facts` and
    `cluster`.
    """

    pack: PackName
    cluster: PackName
    on_trial: bool = False
    services: PackName = ""
    """A bundle to test as well. The answer has the files that it would overwrite in `replaced`."""


class OfferDecision(_Request, frozen=True, tag="Offer"):
    """A request to store a proposed decision and its packs on disk. It takes effect once Raft
    commits it.
    """

    decision: Decision


class GetPack(_Request, frozen=True):
    """A request for the content of a policy pack."""

    pack: PackName


class ShareLists(_Request, frozen=True):
    """A request to merge these live list entries. With `fetch`, they are all of the sender's, and
    the answer has all of the receiver's.
    """

    lists: bytes
    fetch: bool = False
    clock: ClockReading | None = None
    """The clock by which the entries are timed."""
    horizon_ms: Time = 0


class RefreshList(_Request, frozen=True):
    """A request to learn the sender's record of a refreshed list, and perhaps to fetch the list.

    `source` is the key of the list's source: the receiver takes the URL from its own policy. The
    answer's `content` is a `hafw.lists.refreshes.RefreshAnswer`.
    """

    name: str
    source: str
    record: RefreshRecord
    fetch: Literal["no", "if due", "now", "dry run"]


class SeeHosts(_Request, frozen=True):
    """A request for `hafw.features.hosts.sightings.Sightings`, as the answer's `content`."""

    rates: bool = True


Request = (
    AnnounceDecision
    | TryPack
    | TryRevision
    | OfferDecision
    | GetPack
    | ShareLists
    | RefreshList
    | SeeHosts
)


class CompileSummary(msgspec.Struct, frozen=True):
    """A summary of a policy as compiled on one gateway. `generation` counts that gateway's
    loads.
    """

    hash: str = ""
    generation: int = 0
    rules: int = 0
    seconds: float = 0.0
    warnings: tuple[str, ...] = ()
    new_gaps: tuple[str, ...] = ()
    new_lists: tuple[str, ...] = ()
    """These two are what `hafw.policy.loader.admission` has found in a test."""


class ClusterState(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far a node is with the cluster.yaml of a revision, or what taking one would need."""

    id: str = ""
    meaning: str = ""
    """A hash of the configuration that the node runs, once it has taken `id`."""
    waiting: str = ""
    """What does not follow that configuration yet; empty if everything does."""
    restart: bool = False
    """True if the node takes the text only when all its daemons restart."""
    differs: bool = False
    """After a test: True unless the node has this text already."""


class ReplacedFile(msgspec.Struct, frozen=True):
    """A service's file that a revision would overwrite, and whose content no revision has."""

    node: str
    path: str
    diff: str
    """The beginning of the difference. It may quote a secret, so only hafwctl shows it."""


class ServiceReview(msgspec.Struct, frozen=True):
    """What one gateway has found out about a service of a tested revision."""

    is_changed: bool = False
    """True if the revision changes the service, or the VIPs."""
    has_own_check: bool = False
    objections: tuple[str, ...] = ()
    digests: dict[str, list[str]] | None = None
    """The keyed digests of the files that the program reads and no revision carries, if known."""


class FlowProgress(msgspec.Struct, frozen=True):
    """How far a gateway is with ending the connections that changes refuse."""

    is_busy: bool = False
    judged: tuple[int, ...] = ()
    """The indexes of the groups that it holds, and whose flows it has judged."""
    ended: int = 0
    """How many flows it has ended since the last decision or load."""
    error: str = ""
    sessions: tuple[str, ...] = ()
    """The ssh sessions that it spares, as in `FlowOptions`. Another gateway may forward them."""
    ended_by_group: dict[int, int] = {}
    """How many of the ended flows were replicated, by the index of their group."""


def count_ended(reports: Collection[FlowProgress]) -> int:
    """Return how many connections the gateways have ended together.

    After a failover, the new holder ends again those whose deletion was not replicated. So only
    the highest count of each group is taken.
    """
    own = sum(report.ended - sum(report.ended_by_group.values()) for report in reports)
    groups = {index for report in reports for index in report.ended_by_group}
    counts = (max(report.ended_by_group.get(index, 0) for report in reports) for index in groups)
    return own + sum(counts)


class PolicyAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A gateway's reply to any policy request.

    `error` says why the request was refused or, for an announcement, why the newest decision
    cannot be loaded. `lists` is a hash of the live lists.
    """

    error: str = ""
    head: Decision = Decision()
    followed: bool = False
    facts: CompileSummary = CompileSummary()
    lists: str = ""
    content: bytes = b""
    cluster: ClusterState = ClusterState()
    overruled: tuple[OverruledRevision, ...] = ()
    replaced: tuple[ReplacedFile, ...] = ()
    absent: tuple[str, ...] = ()
    """The paths of a tested bundle at which the gateway has no file."""
    reviews: dict[str, ServiceReview] = {}
    failing: tuple[str, ...] = ()
    """The services whose files were changed last, and that do not work on the gateway."""
    clock: ClockReading | None = None
    horizon_ms: Time = 0
    """The horizon of the live lists in `content`."""
    has_drifted: bool = False
    """True if another program has changed the loaded ruleset."""
    flows: FlowProgress | None = None

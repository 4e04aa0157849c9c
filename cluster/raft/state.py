"""The types of the state that Raft replicates, and of the commands that change it. Pure.

`cluster.raft.state_machine` applies the commands. Everything is encoded as msgpack with named
fields, so an older journal stays readable when a field with a default is added.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal

import msgspec

HISTORY_MAX = 200
"""How many of the latest moves are remembered."""
DAMPED_MAX = 100
"""How many of the latest damping events are remembered."""
TOKENS_MAX = 16
PREEMPT_AFTER_S = 60.0
"""How long a preferred node must have been fit before a group with `preempt` fails back."""
COMMAND_BYTES_MAX = 32768

VotePreference = Literal["", "yes", "no"]
MemberState = Literal["online", "draining", "maintenance", "left"]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
Text = Annotated[str, msgspec.Meta(max_length=300)]
Reason = Annotated[str, msgspec.Meta(max_length=120)]
Delay = Annotated[float, msgspec.Meta(ge=1, le=86400)]
NodeId = Annotated[int, msgspec.Meta(ge=0, le=62)]
Epoch = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Weight = Annotated[int, msgspec.Meta(ge=0, le=1000)]
Hash = Annotated[str, msgspec.Meta(max_length=64)]


class _Part(msgspec.Struct, frozen=True):
    """The base of the structs inside the state and inside commands.

    Unknown fields are ignored, so that a downgraded node can read its own dump. A command with
    unknown fields of its own is refused, because they may change its meaning.
    """


class ClusterMember(_Part, frozen=True):
    """A node of the cluster, as the replicated state records it.

    `addresses` is keyed by link. `why` is the operator's reason for the `state`, and `since_s`
    when it was set (0 for always). `cleared` counts how often an operator reset the node's flap
    damping (`cluster.lease.damping`). `votes` says whether the node should be in the lease's voter
    set (empty for no change). With `forced`, that applies even if too few voters would be
    reachable.
    """

    name: Name
    id: Annotated[int, msgspec.Meta(ge=1, le=62)]
    role: Literal["gateway", "witness"]
    addresses: dict[Name, Text]
    state: MemberState = "online"
    why: Reason = ""
    since_s: float = 0.0
    cleared: Annotated[int, msgspec.Meta(ge=0)] = 0
    votes: VotePreference = ""
    forced: bool = False


class GroupSettings(_Part, frozen=True):
    """A group's replicated settings: its candidates' order, preemption and weights.

    `order` comes from cluster.yaml, best first. `preferred` is an operator's order of the same
    nodes, or empty. With `preempt`, the group fails back to a better node that has been fit for
    `preempt_after_s`; by default it stays where it is. `weights` is an operator's override of
    cluster.yaml. It is not encoded while unset, so the digest equals that of older releases.
    The same holds for `file_preempt_after_s`, the value of cluster.yaml's `preempt_after_s`.
    """

    name: Name
    index: Annotated[int, msgspec.Meta(ge=1, le=15)]
    order: tuple[Name, ...]
    preempt: bool = False
    preempt_after_s: Delay = PREEMPT_AFTER_S
    preferred: tuple[Name, ...] = ()
    weights: dict[Name, Weight] | msgspec.UnsetType = msgspec.UNSET
    file_preempt_after_s: Delay | msgspec.UnsetType = msgspec.UNSET

    @property
    def preempts_as_in_file(self) -> bool:
        """True unless an operator's preemption differs from cluster.yaml's."""
        effective = self.preempt_after_s if self.preempt else msgspec.UNSET
        return effective == self.file_preempt_after_s

    @property
    def ranked(self) -> tuple[Name, ...]:
        """The effective order of the candidates: the operator's, else cluster.yaml's."""
        return self.preferred or self.order


class DroppedVoter(_Part, frozen=True):
    """A voter that is not a member and should leave the voter set. `forced` is as in
    `ClusterMember`."""

    id: Annotated[int, msgspec.Meta(ge=1, le=62)]
    forced: bool = False


class FoundingVoters(_Part, frozen=True):
    """The founding voter set of the leader's cluster.yaml, with which a new node starts.

    Only hafw-leased knows the current voter set.
    """

    id: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    members: tuple[NodeId, ...]
    hash: Hash


class MoveRecord(_Part, frozen=True):
    """A history record: a group got a new holder, or the same holder got a new epoch.

    Node id 0 means nobody. `at_s` is the reporter's wall clock. `planned` is True if the move was
    requested.
    """

    group: Name
    epoch: Epoch
    from_id: NodeId
    to_id: NodeId
    at_s: float
    why: Reason
    planned: bool = False


class DampedNode(_Part, frozen=True):
    """A history record: a node was damped for a group, or its damping was extended."""

    group: Name
    node_id: NodeId
    losses: Annotated[int, msgspec.Meta(ge=1)]
    at_s: float
    why: Reason


class Token(_Part, frozen=True):
    """An issued single-use join token, stored as its hash. `used_by` is empty until it is used."""

    hash: Hash
    expires_s: float
    used_by: Text = ""


class State(_Part, frozen=True):
    """The whole state that Raft replicates. It is empty until the cluster has had a leader."""

    members: tuple[ClusterMember, ...] = ()
    voters: FoundingVoters = FoundingVoters(0, (), "")
    groups: tuple[GroupSettings, ...] = ()
    policy_generation: int = 0
    policy_hash: str = ""
    history: tuple[MoveRecord, ...] = ()
    tokens: tuple[Token, ...] = ()
    damped: tuple[DampedNode, ...] = ()
    dropped: tuple[DroppedVoter, ...] = ()


# ---- commands -----------------------------------------------------------------------------------


class _Command(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """The base of Raft commands, which are tagged by class name."""


class Configure(_Command, frozen=True):
    """The command that sets members, groups and founders from cluster.yaml.

    Remaining members keep their state. A member that the file no longer lists is removed. An
    operator's order or preemption of a group is dropped when the file's value for it
    changes. The members of the first such command vote; later ones join with a token.
    """

    members: tuple[ClusterMember, ...]
    groups: tuple[GroupSettings, ...]
    voters: FoundingVoters


class SetMemberState(_Command, frozen=True):
    """The command that sets a member online, draining or in maintenance.

    Only `Leave` and `Join` enter and leave the state ``left``.
    """

    name: Name
    state: Literal["online", "draining", "maintenance"]
    why: Reason = ""
    at_s: float = 0.0


class SetGroup(_Command, frozen=True):
    """The command that sets a group's preemption."""

    group: Name
    preempt: bool
    preempt_after_s: Delay = PREEMPT_AFTER_S


class SetOrder(_Command, frozen=True):
    """The command that overrides a group's candidate order. An empty one restores the file's."""

    group: Name
    order: tuple[Name, ...]


class SetWeights(_Command, frozen=True):
    """The command that overrides a group's weights. Empty ones restore cluster.yaml's."""

    group: Name
    weights: dict[Name, Weight]


class SetPolicy(_Command, frozen=True):
    """The command that records a policy decision: its step and its id.

    The step must grow, so one of two concurrent decisions is refused.
    """

    generation: Annotated[int, msgspec.Meta(ge=1)]
    hash: Hash


class RecordMove(_Command, frozen=True):
    """The command that adds a move to the history, once per epoch.

    A planned move replaces an unplanned record of the same epoch.
    """

    move: MoveRecord


class RecordDamped(_Command, frozen=True):
    """The command with which a group's holder records that a node was damped."""

    damped: DampedNode


class ClearLosses(_Command, frozen=True):
    """The command that resets a node's flap damping."""

    name: Name


class AddToken(_Command, frozen=True):
    """The command that registers a new join token by its hash."""

    hash: Hash
    expires_s: float
    now_s: float


class SetVotes(_Command, frozen=True):
    """The command that says whether a member should be a voter, without changing its state."""

    name: Name
    votes: Literal["yes", "no"]
    forced: bool = False


class DropVoter(_Command, frozen=True):
    """The command that removes a voter which cluster.yaml no longer lists."""

    id: Annotated[int, msgspec.Meta(ge=1, le=62)]
    forced: bool = False


class Join(_Command, frozen=True):
    """The command that spends a join token to make a new or departed member an online voter."""

    name: Name
    token_hash: Hash
    now_s: float


class Leave(_Command, frozen=True):
    """The command that marks a member as having left the cluster.

    With `votes` it remains a voter, as two-node mode requires.
    """

    name: Name
    votes: bool = False
    forced: bool = False


Command = (
    Configure
    | SetMemberState
    | SetGroup
    | SetOrder
    | SetWeights
    | SetPolicy
    | SetVotes
    | DropVoter
    | RecordMove
    | RecordDamped
    | ClearLosses
    | AddToken
    | Join
    | Leave
)

_encoder = msgspec.msgpack.Encoder(order="deterministic")
_command_decoder = msgspec.msgpack.Decoder(Command)
_state_decoder = msgspec.msgpack.Decoder(State)


def encode(value: State | Command) -> bytes:
    """Encode a state or a command as deterministic msgpack."""
    return _encoder.encode(value)


def decode_command(data: bytes) -> Command:
    """Decode a Raft command. Raises ValueError unless it is a valid command of this release."""
    if len(data) > COMMAND_BYTES_MAX:
        raise ValueError(f"a command of {len(data)} bytes; at most {COMMAND_BYTES_MAX}")
    try:
        command: Command = _command_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"not a command: {error}") from None
    return command


def decode_state(data: bytes) -> State:
    """Decode the replicated state. Raises ValueError if it is invalid."""
    try:
        return _state_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"not a state: {error}") from None


def digest(state: State) -> str:
    """Return a 16-digit hex hash of the state, for comparing it between nodes."""
    return hashlib.sha256(encode(state)).hexdigest()[:16]


def hash_token(token: str) -> str:
    """Return the stored hash of a join token. Tokens are 128 random bits, and need no salt."""
    return hashlib.sha256(b"hafw join token 1\0" + token.encode()).hexdigest()

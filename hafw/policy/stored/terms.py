"""Generations of the policy, what a gateway keeps of them, and what gateways ask each other. Pure.

A pack (`hafw.policy.pack`) is named by its SHA-256. Fields that a reader does not know are
skipped, so that releases understand each other.
"""

from __future__ import annotations

import hashlib
from typing import Annotated

import msgspec
from msgspec.structs import replace

from hafw.errors import RefusedError

HISTORY_MAX = 20
PackName = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")]


def name_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Generation(msgspec.Struct, frozen=True):
    """`back` is the pack that was in force before. With `confirm_s` it is on trial: unless it is
    confirmed in that time it is `undone` (why, in words), and `back` is in force again."""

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
    """An operator ended the trial, so the gateways do not end the flows that it let in."""
    is_rollback: bool = False
    """It repeats an earlier generation; `file` was not read again."""


class Decision(msgspec.Struct, frozen=True):
    """The history, newest last. Raft holds `step` and the random `id` alone. Step 0: the cluster
    has no generation, and each gateway loads its own file."""

    step: int = 0
    id: str = ""
    history: Annotated[tuple[Generation, ...], msgspec.Meta(min_length=1)] = (Generation(0, ""),)

    @property
    def last(self) -> Generation:
        return self.history[-1]

    @property
    def rank(self) -> str:
        """Of two the higher one counts, whoever tells of it and however late."""
        return f"{self.step:020} {self.id} {bool(self.last.undone):d}"

    @property
    def pack(self) -> str:
        """What is to be in force."""
        return self.last.back if self.last.undone else self.last.pack

    @property
    def on_trial(self) -> bool:
        return bool(self.last.confirm_s) and not self.last.undone

    def generation_of(self, pack: str) -> Generation | None:
        found = [one for one in self.history if one.pack == pack]
        return max(found, key=lambda one: (not one.undone, one.number), default=None)

    def numbered(self, number: int) -> Generation:
        for one in self.history:
            if one.number == number and one.pack:
                return one
        raise RefusedError(f"there is no generation {number}: hafwctl policy history")

    def undo(self, why: str, *, keep_flows: bool = False) -> Decision:
        undone = replace(self.last, undone=why, keeps_flows=keep_flows)
        return replace(self, history=(*self.history[:-1], undone))


class Ledger(msgspec.Struct, frozen=True):
    """What a gateway has on its disk."""

    head: Decision = Decision()
    offers: tuple[Decision, ...] = ()
    """Tried by all, and waiting for Raft."""
    trial_ends: float = 0.0
    """Seconds of CLOCK_BOOTTIME."""
    followed: str = ""
    """The rank that was loaded last. What a person loads afterwards stays until the next one."""
    own_file: bool = False
    """That is the file which cluster.yaml names, so it stays over a boot, too."""
    file_hash: str = ""
    """Of that file when a generation was loaded last: another one means that it was edited."""
    version: int = 1
    flushed: str = ""
    """The rank of the last undone trial whose flows this gateway has ended."""


class _Request(msgspec.Struct, frozen=True, tag=True):
    """Base: tagged by class name."""


class Tell(_Request, frozen=True):
    """Answered with the other's `head`, and how far it has followed."""

    head: Decision
    restart_trial: bool = False
    """The apply is still waiting for gateways to load `head`, so its trial period starts again."""


class Try(_Request, frozen=True):
    """Compile the pack and ask the kernel. Answered with `facts`."""

    pack: PackName


class Offer(_Request, frozen=True):
    """Keep the decision and its packs on the disk; it counts once Raft names it."""

    decision: Decision


class GetPack(_Request, frozen=True):
    pack: PackName


class ShareLists(_Request, frozen=True):
    """Take these entries; with `fetch`, answer with all of yours."""

    lists: bytes
    fetch: bool = False


Request = Tell | Try | Offer | GetPack | ShareLists


class Facts(msgspec.Struct, frozen=True):
    """Of a policy on one gateway; `generation` counts its loads."""

    hash: str = ""
    generation: int = 0
    rules: int = 0
    seconds: float = 0.0
    warnings: tuple[str, ...] = ()


class Answer(msgspec.Struct, frozen=True, omit_defaults=True):
    """`error`: why the request is refused; to `Tell`, why the head cannot be loaded. `lists` is a
    hash of the live lists."""

    error: str = ""
    head: Decision = Decision()
    followed: bool = False
    facts: Facts = Facts()
    lists: str = ""
    content: bytes = b""

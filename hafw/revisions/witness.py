"""Bring a revision's cluster.yaml to a witness: both ends of the conversation. Shell.

A witness takes no part in decisions. The gateways send it the text without commands, and never
learn a decision from it. It does not time a trial either, but is told how the trial has ended.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import lru_cache

import msgspec

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, PeerError
from hafw.base.ipc.untrusted import sanitized
from hafw.ledger.decisions import ClusterState, Decision
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.follower import RestartNeededError
from hafw.runtime.channel import PolicyChannel
from hafw.runtime.component import WHEN_WOKEN, NextPass, Reconciler

TOPIC = "revision"
ASK_S = 5.0
CHECK_S = 30.0
ANSWER_BYTES_MAX = 1 << 16
TEXT_CHARS_MAX = 500


class WitnessRequest(msgspec.Struct, frozen=True):
    """A request for a witness's state. It checks a `text` without `id`, and takes one with it."""

    text: str = ""
    on_trial: bool = False
    id: str = ""
    rank: str = ""
    """The rank of the decision, so that a gateway that is behind cannot turn the witness back."""


class WitnessAnswer(msgspec.Struct, frozen=True):
    """A witness's state. `rank` is the newest decision that its hafwd has dealt with."""

    cluster: ClusterState = ClusterState()
    rank: str = ""
    error: str = ""


class WitnessFollower(Reconciler):
    """The component of a witness that takes the text which the gateways send."""

    def __init__(self, cluster: ClusterFollower, channel: PolicyChannel) -> None:
        super().__init__()
        self._cluster = cluster
        self._wanted = WitnessRequest()
        self._done = self._error = ""
        channel.serve(TOPIC, self._serve)

    async def _serve(self, encoded: bytes) -> bytes:
        """Answer a gateway's encoded request. Raises PeerError if it is malformed."""
        try:
            request = msgspec.msgpack.decode(encoded, type=WitnessRequest)
        except (ValueError, RecursionError):
            raise PeerError("not a request about a revision") from None
        return msgspec.msgpack.encode(await self._answer(request))

    async def _answer(self, request: WitnessRequest) -> WitnessAnswer:
        """Check a text or note it as wanted, and return the result or this node's state."""
        if request.text and not request.id:
            try:
                checked = await self._cluster.check(request.text, on_trial=request.on_trial)
            except HafwError as error:
                return WitnessAnswer(error=str(error))
            return WitnessAnswer(checked)
        if request.id and request.rank >= max(self._wanted.rank, self._cluster.record.rank):
            self._wanted = request
            self.wake()
        return WitnessAnswer(self._cluster.state(), self._done, self._error)

    async def reconcile(self) -> NextPass:
        """Take the wanted text, or else only update the file."""
        wanted = self._wanted
        error = ""
        if not wanted.id:
            self._cluster.update_file()
            return WHEN_WOKEN
        try:
            self._cluster.note_rank(wanted.rank)
            with suppress(RestartNeededError):
                await self._cluster.take(wanted.id, wanted.text, on_trial=wanted.on_trial)
        except HafwError as refusal:
            error = str(refusal)
        self._done = wanted.rank
        self._error = error
        return WHEN_WOKEN

    def conditions(self) -> list[Condition]:
        """Return a warning if the witness cannot take the revision, or waits for a restart."""
        if self._error:
            return [hafwd.REVISION_NOT_TAKEN(error=self._error)]
        if self._cluster.record.next_id:
            return [hafwd.REVISION_NEEDS_RESTART()]
        return self._cluster.conditions()


class WitnessClient:
    """A gateway's requests to witnesses. Each returns None if there is no valid answer."""

    def __init__(self, cluster: ClusterFollower, channel: PolicyChannel) -> None:
        self._cluster = cluster
        self._channel = channel

    async def check(self, name: str, text: str, *, on_trial: bool) -> WitnessAnswer | None:
        """Have a witness test its part of a gateway's text."""
        request = WitnessRequest(await asyncio.to_thread(_witness_text, text), on_trial)
        return await self._ask(name, request, CHECK_S)

    async def update(self, name: str, head: Decision) -> WitnessAnswer | None:
        """Send a witness this gateway's text if it lacks the head, and return its state.

        That text, and not the revision's, is right for a witness that was added by hand later.
        """
        answer = await self._ask(name, WitnessRequest(), ASK_S)
        record = self._cluster.record
        has_head = head.cluster_id and head.cluster_id == (record.next_id or record.id)
        if answer and has_head and (answer.rank < head.rank or answer.error):
            return await self.send(name, head, record.next_text or record.text)
        return answer

    async def send(self, name: str, head: Decision, text: str) -> WitnessAnswer | None:
        """Have a witness take its part of the head's text."""
        text = await asyncio.to_thread(_witness_text, text)
        request = WitnessRequest(text, head.cluster_on_trial, head.cluster_id, head.rank)
        return await self._ask(name, request, ASK_S)

    async def _ask(
        self, name: str, request: WitnessRequest, within_s: float
    ) -> WitnessAnswer | None:
        """Send one request, and validate the answer."""
        with suppress(HafwError, ValueError, RecursionError):
            encoded = msgspec.msgpack.encode(request)
            answer = await self._channel.ask_about(name, TOPIC, encoded, within_s)
            if answer and len(answer) <= ANSWER_BYTES_MAX:
                decoded = msgspec.msgpack.decode(answer, type=WitnessAnswer)
                return sanitized(decoded, TEXT_CHARS_MAX)
        return None


@lru_cache(maxsize=2)
def _witness_text(text: str) -> str:
    """Return a gateway's cluster.yaml without what a witness must not get."""
    from hafw.config.witness_file import for_witness  # Imported late: most hafwds never need it.

    return for_witness(text)

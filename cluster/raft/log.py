"""The replicated log: pysyncobj's Raft algorithm without its pickles, files and sockets. Shell.

This is the only module that knows pysyncobj (0.3.17, pinned by hash). It keeps elections,
appending, committing and installing a dump. ADR 0013 explains what replaces the rest:

- the transport: `cluster.raft.network`, with typed messages in encrypted datagrams;
- the journal, vote and dump: `cluster.raft.journal`, with checksums and fsync;
- the pickle module: a stub, so that this process never pickles or unpickles.

Two faults of pysyncobj are worked around here. Entries that this node already has are removed from
a message first, because pysyncobj would truncate its log and append them again. And a node that
has lost its journal neither votes nor stands for election until it has caught up with a leader, or
until `RECOVERY_WAIT_S` have passed and there is none.

No safety property depends on this log: it assigns, and the lease executes (ADR 0015).
"""

from __future__ import annotations

import _socket
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from cluster.raft.journal import Entry, Journal, read_dump, write_dump
from cluster.raft.pace import PAUSE_S, LeaderPace
from cluster.raft.state import Command, State, decode_command, decode_state, encode
from cluster.raft.state_machine import apply
from cluster.raft.wire import REGULAR
from hafw.base.process.optional_imports import hidden_modules

# pysyncobj loads cryptography for its own transport, which hafw replaces, and shutil loads
# compression libraries for archives.
with hidden_modules(cryptography=None, bz2=None, lzma=None):
    import pysyncobj.pickle
    import pysyncobj.syncobj
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.config import FAIL_REASON
    from pysyncobj.monotonic import monotonic as pysyncobj_now  # Not time.monotonic's clock.
    from pysyncobj.node import Node
    from pysyncobj.transport import Transport

# pysyncobj replaces this function with a Windows shim on every system (win_inet_pton.py).
socket.inet_ntop = _socket.inet_ntop

APPEND_S = 0.045
ELECTION_S = (0.15, 0.3)
FALLBACK_S = 0.12
"""A leader steps down after this long without a majority. It is below the shortest election
timeout, so the old leader steps down before a new one is elected.
"""
RECOVERY_WAIT_S = 30.0
COMPACT_ENTRIES = 1000
COMPACT_S = 3600
_CHUNK_BYTES = 32768
_NEVER_S = 1e6
_ROLES = ("follower", "candidate", "leader")

Send = Callable[[int, dict[str, Any]], bool]


class _Pickle:
    """A stub for `pysyncobj.pickle`'s functions that never runs pickle."""

    def __init__(self) -> None:
        self.refused = 0

    def refuse(self, *_arguments: object, **_more: object) -> NoReturn:
        """Raise ValueError in place of every pickle call of pysyncobj, since unpickling can run
        code.
        """
        self.refused += 1
        raise ValueError("nothing is pickled or unpickled by hafw-raftd")

    @staticmethod
    def loads(data: bytes) -> tuple[int, tuple[bytes]]:
        """Present a command's bytes to pysyncobj as a call of method 0 with those bytes."""
        return 0, (bytes(data),)


_pickle = _Pickle()
pysyncobj.pickle.loads = _pickle.loads
for _name in ("load", "dump", "dumps"):
    setattr(pysyncobj.pickle, _name, _pickle.refuse)


class ProposalOutcome(msgspec.Struct, frozen=True):
    """The outcome of a Raft proposal.

    If `known` is False, the command may still be committed. If `again` is True, the failure is
    temporary, such as an election, and the proposal may be retried.
    """

    ok: bool
    reason: str = ""
    known: bool = True
    again: bool = False


class RaftFacts(msgspec.Struct, frozen=True):
    """A snapshot of one member's Raft status: role, leader, term and log positions."""

    role: str
    leader_id: int
    term: int
    commit: int
    applied: int
    entries: int
    quorum: bool


def timeouts(place: int, of: int) -> tuple[float, float]:
    """Return the election timeout range of the member at index `place` among `of` members.

    The members' ranges do not overlap, so two of them seldom stand at once.
    """
    least, most = ELECTION_S
    width = (most - least) / of
    return least + place * width, least + (place + 0.8) * width


class _Transport(Transport):  # type: ignore[misc]  # pysyncobj has no types
    """The adapter that gives pysyncobj's transport interface to our network."""

    def __init__(self, send: Send) -> None:
        super().__init__(None, None, [])
        self._send_to = send

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Send one of pysyncobj's messages to a peer over hafw's own transport."""
        return self._send_to(int(node.id), message)

    def deliver(self, node: Any, message: dict[str, Any]) -> None:
        """Deliver a message from `node` to pysyncobj."""
        self._onMessageReceived(node, message)

    def connected(self, node: Any, is_there: bool) -> None:
        """Notify pysyncobj that `node` has connected or disconnected."""
        if is_there:
            self._onNodeConnected(node)
        else:
            self._onNodeDisconnected(node)


class RaftLog:
    """One Raft member, wrapping pysyncobj. All methods run in one thread and wait for no peer."""

    def __init__(
        self,
        node_id: int,
        member_ids: list[int],
        folder: Path,
        shown: Path,
        *,
        send: Send,
        tell: Callable[..., None],
        counters: Counter[str],
    ) -> None:
        """Open the journal and start the member. Raises OSError if the files are unusable."""
        self.state = State()
        self._counters = counters
        self._log = tell
        self._journal = Journal(folder, shown, tell)
        self.amnesia = self._journal.amnesia
        self._amnesia_until = time.monotonic() + RECOVERY_WAIT_S
        ids = sorted(member_ids)
        least, most = timeouts(ids.index(node_id), len(ids))
        self._timeouts = (least, most)
        self._nodes = {member: Node(str(member)) for member in ids}
        self._pace = LeaderPace()
        self._news = 0
        """The number of proposals and of changes of the connected members, which end a pause."""
        self._links = _Transport(self._filtered(send))
        conf = SyncObjConf(
            autoTick=False,
            raftMinTimeout=least,
            raftMaxTimeout=most,
            appendEntriesPeriod=APPEND_S,
            leaderFallbackTimeout=FALLBACK_S,
            appendEntriesUseBatch=True,
            journalFile=str(folder / "journal"),
            fullDumpFile=str(folder / "dump"),
            serializer=self._write_dump,
            deserializer=self._read_dump,
            logCompactionMinEntries=COMPACT_ENTRIES,
            logCompactionMinTime=COMPACT_S,
            logCompactionBatchSize=_CHUNK_BYTES,
            commandsQueueSize=64,
            onStateChanged=lambda old, new: tell(
                "raft_role_changed", old=_ROLES[old], new=_ROLES[new]
            ),
        )
        pysyncobj.syncobj.createJournal = lambda _file: self._journal
        others = [node for member, node in self._nodes.items() if member != node_id]
        self._sync = SyncObj(self._nodes[node_id], others, conf, transport=self._links)
        self._sync._idToMethod = {0: self._apply}
        self._conf = conf
        if self.amnesia:
            conf.raftMinTimeout = _NEVER_S
            conf.raftMaxTimeout = 2 * _NEVER_S
            self._set("raftElectionDeadline", pysyncobj_now() + _NEVER_S)

    # ---- for the loop -------------------------------------------------------------------------

    def tick(self) -> None:
        """Run pysyncobj's timers. Raises OSError, which is fatal, if the disk is unwritable.

        An idle leader sends fewer heartbeats (`cluster.raft.pace`).
        """
        if self.amnesia:
            self._resume_voting_if_ready()
        state = self._sync.raftCurrentTerm, self._sync.raftCommitIndex, self._news
        is_settled = self._followers_have_all()
        if self._pace.observe(state, is_settled=is_settled, now=time.monotonic()):
            self._end_pause()
        self._sync.doTick(0)

    def wait_s(self) -> float:
        """Return the seconds until `tick` must be called next."""
        now = pysyncobj_now()
        if self._sync._isLeader():
            due = self._get("newAppendEntriesTime")
        elif self._get("connectedToAnyone")():
            due = self._get("raftElectionDeadline")
        else:  # pysyncobj starts no election now, and leaves the deadline in the past.
            return PAUSE_S
        return float(max(due - now, 0.0) + 0.0005)

    def on_message(self, sender: int, message: dict[str, Any]) -> None:
        """Handle a peer's Raft message, as `cluster.raft.wire.decode_message` returns it."""
        kind = message["type"]
        if self.amnesia and kind == "request_vote":
            self._counters["votes_withheld"] += 1
            return
        if kind == "append_entries" and "entries" in message:
            self._skip_known(message)
        self._links.deliver(self._nodes[sender], message)
        if kind == "apply_command":
            self._news += 1
        elif kind == "next_node_idx" and self._pace.on_reply(sender):
            self._begin_pause()
        elif message.get("pause") and message["term"] == self._sync.raftCurrentTerm:
            self._set("raftElectionDeadline", self._get("raftElectionDeadline") + PAUSE_S)

    def connected(self, member: int, is_there: bool) -> None:
        """Record that another member has become reachable or unreachable."""
        self._links.connected(self._nodes[member], is_there)
        self._news += 1

    def propose(self, command: Command, done: Callable[[ProposalOutcome], None]) -> None:
        """Propose a command, and call `done` with the outcome, now or later.

        If the leader's answer is lost, `done` is never called.
        """
        if self._sync._getLeader() is None:
            done(
                ProposalOutcome(
                    False, "there is no Raft leader: everything is read-only", again=True
                )
            )
            return

        def finished(refusal: str | None, error: int) -> None:
            """Translate pysyncobj's result into an `ProposalOutcome` and pass it to `done`."""
            if error == FAIL_REASON.SUCCESS:
                done(ProposalOutcome(not refusal, refusal or ""))
            elif error in (FAIL_REASON.LEADER_CHANGED, FAIL_REASON.UNKNOWN_OUTCOME):
                changed = "the Raft leader changed meanwhile"
                done(ProposalOutcome(False, changed, known=False, again=True))
            elif error == FAIL_REASON.QUEUE_FULL:
                done(ProposalOutcome(False, "too many changes at once", again=True))
            else:
                done(ProposalOutcome(False, "the Raft leader changed meanwhile", again=True))

        self._sync._applyCommand(REGULAR + encode(command), finished)
        self._news += 1
        # A living leader now ends its pause, so a dead one is replaced in the usual time.
        usual = pysyncobj_now() + self._conf.raftMaxTimeout
        self._set("raftElectionDeadline", min(self._get("raftElectionDeadline"), usual))

    def facts(self) -> RaftFacts:
        """Return this member's role, leader, term and log positions."""
        leader = self._sync._getLeader()
        return RaftFacts(
            role=_ROLES[self._get("raftState")],
            leader_id=0 if leader is None else int(leader.id),
            term=self._sync.raftCurrentTerm,
            commit=self._sync.raftCommitIndex,
            applied=self._sync.raftLastApplied,
            entries=len(self._journal),
            quorum=self._sync.hasQuorum,
        )

    def removed(self) -> bool:
        """Return True if the journal file was deleted while this process runs."""
        return self._journal.removed

    def sync(self) -> None:
        """Fsync the journal if it has changed."""
        self._journal.sync()

    def close(self) -> None:
        """Shut down the pysyncobj instance."""
        self._sync.destroy()

    # ---- parts --------------------------------------------------------------------------------

    def _get(self, name: str) -> Any:
        """Read a private attribute of pysyncobj's `SyncObj`."""
        return getattr(self._sync, f"_SyncObj__{name}")

    def _set(self, name: str, value: object) -> None:
        """Set a private attribute of pysyncobj's `SyncObj`."""
        setattr(self._sync, f"_SyncObj__{name}", value)

    def _followers_have_all(self) -> bool:
        """Return True if this member leads, and each connected follower has the whole log."""
        matched = self._get("raftMatchIndex")
        last = self._journal[-1][1]
        return self._sync._isLeader() and all(
            matched[node] == last for node in self._get("connectedNodes")
        )

    def _begin_pause(self) -> None:
        """Postpone the leader's next heartbeat, and with it the time at which it steps down."""
        self._counters["pauses"] += 1
        self._set("newAppendEntriesTime", self._get("newAppendEntriesTime") + PAUSE_S)
        for node in self._get("connectedNodes"):
            self._get("lastResponseTime")[node] += PAUSE_S

    def _end_pause(self) -> None:
        """Make the leader send a heartbeat now, and expect replies in the usual time."""
        now = pysyncobj_now()
        replied_at = self._get("lastResponseTime")
        self._set("newAppendEntriesTime", 0.0)
        replied_at.update({node: min(reply_time, now) for node, reply_time in replied_at.items()})

    def _filtered(self, send: Send) -> Send:
        """Wrap `send` so that it offers pauses, and drops votes while the state is lost."""

        def checked(recipient: int, message: dict[str, Any]) -> bool:
            if self.amnesia and message["type"] in ("request_vote", "response_vote"):
                return False
            if message["type"] == "append_entries" and self._pace.offer(recipient):
                message["pause"] = True
            return send(recipient, message)

        return checked

    def _apply(self, data: bytes, _doApply: bool = True) -> str:  # noqa: N803 pysyncobj's
        """Apply a committed command to the state. Return why it was refused, or ""."""
        try:
            command = decode_command(data)
        except ValueError as error:  # Peers' commands are validated: another release's journal.
            self._counters["commands_unknown"] += 1
            return str(error)
        self.state, refusal = apply(self.state, command)
        if refusal:
            self._counters["commands_refused"] += 1
        return refusal

    def _write_dump(self, file: str, entries: tuple[Entry, Entry, object]) -> None:
        """Write a snapshot of the Raft state to a file, when pysyncobj compacts its log."""
        last, before, _ = entries
        write_dump(Path(file), encode(self.state), last, before)

    def _read_dump(self, file: str) -> tuple[Entry, Entry, list[object]]:
        """Restore the Raft state from a snapshot file."""
        state, last, before = read_dump(Path(file))
        self.state = decode_state(state)
        return last, before, []

    def _skip_known(self, message: dict[str, Any]) -> None:
        """Remove from an append message the leading entries that the journal already has."""
        index = message.get("prevLogIdx")
        term = message.get("prevLogTerm")
        entries = message["entries"]
        with suppress(IndexError):
            first = self._journal[0][1]
            if index is None or index < first or self._journal[index - first][2] != term:
                return
            while entries and self._journal[entries[0][1] - first][1:] == tuple(entries[0][1:]):
                _, message["prevLogIdx"], message["prevLogTerm"] = entries.pop(0)

    def _resume_voting_if_ready(self) -> None:
        """Resume voting after a loss of state, once caught up or after waiting for a leader."""
        leader = self._sync._getLeader()
        if leader is not None and self._sync._isReady():
            how = "caught up with the leader"
        elif leader is None and time.monotonic() > self._amnesia_until:
            how = "no leader appeared: entries that only this node had are lost"
        else:
            return
        self.amnesia = ""
        self._conf.raftMinTimeout, self._conf.raftMaxTimeout = self._timeouts
        self._set("raftElectionDeadline", pysyncobj_now() + self._timeouts[1])
        self._log("raft_votes_again", how=how)

"""Bring one node, gateway or witness, to the cluster.yaml of a revision (ADR 0003). Shell.

The one step that counts is writing the record of `hafw.ledger.cluster_text`, because every
later hafwd starts from it. The running hafwd then replaces itself, and the new one updates the
file. A text that cannot be taken live is only recorded as the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Protocol

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.conditions import Condition, hafwd
from hafw.base.durable import make_private
from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.link_addresses import readdressed_node
from hafw.config.load import compared_settings, parse_cluster
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands, without_commands, write_access_problem
from hafw.ledger.cluster_text import (
    ClusterRecord,
    LocalRevision,
    config_if_valid,
    read_record,
    stored_head,
    stored_text,
    text_after_trial,
    text_or_nothing,
    waiting_revision,
)
from hafw.ledger.decisions import UNDONE, ClusterState, content_hash
from hafw.ledger.files import (
    CLUSTER,
    LOCAL,
    PolicyStore,
    encode_with_checksum,
)
from hafw.revisions.follower import RestartNeededError
from hafw.revisions.policy_files import write_file

HOLD_S_MAX = 5.0
"""How long a switch waits for the answers to hafwctl's requests, which it would cut off."""
POLL_S = 0.02
REPLACED_S_MAX = 30.0


class Switch(Protocol):
    """How a running node takes another text: `hafw.revisions.switch.ConfigSwitch`."""

    waiting_for: str

    @property
    def needs_restart(self) -> bool:
        """True if the daemons can take this hafwd's configuration only by a restart."""

    async def problems(self, new: ClusterConfig, *, is_local: bool = False) -> list[str]:
        """Return why this node could not run a configuration."""

    def request(self) -> None:
        """Have hafwd replace itself. Raises HafwError, and then nothing has changed."""


class ClusterFollower:
    """One node's cluster.yaml: the text that it runs, the one that waits, and its file.

    `config` and `text` are what this hafwd has started with. `restart` restarts all daemons.
    Without `in_hafwd`, the object only answers questions.
    """

    def __init__(
        self,
        config: ClusterConfig,
        file: Path,
        text: str,
        paths: NodePaths,
        switch: Switch,
        restart: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
        *,
        in_hafwd: bool = True,
    ) -> None:
        self.file = file
        self.in_hafwd = in_hafwd
        self._paths = paths
        self._switch = switch
        self._restart = restart
        self._log = log
        self._is_witness = config.nodes[paths.node].role == "witness"
        # A witness may have been given the gateways' file, but is sent a text without commands.
        strip = self._is_witness and has_commands(config)
        self._config = without_commands(config) if strip else config
        self._store = PolicyStore(paths)
        self._open_requests = 0
        self._write_error = ""
        self._hashed: tuple[str, str] | None = None
        self.before_separation: Callable[[str, str], Awaitable[None]] | None = None
        """Is called with the id and the text before a switch that separates two nodes."""
        stored = read_record(paths)
        self._is_recorded = stored is not None and not self._store.has_earlier_marks()
        self.record = stored or ClusterRecord(text, text, revision_text=text)
        self._replacing: asyncio.Task[None] | None = None
        if not in_hafwd:
            self.record = replace(self.record, text=text)
        elif not file.is_fifo():
            self._store.migrate()
            self._record_start(text)

    def _record_start(self, text: str) -> None:
        """Store the text with which this hafwd has started, and how it relates to the agreed."""
        head = stored_head(self._paths)
        local = waiting_revision(self._paths)
        record = self.record
        if local and local.text == text:
            record = self._with_local(local)
        elif text != record.text:
            record = self._started_with(text)
        agreed = record.revision_text
        if record.id == head.cluster_id:
            agreed = stored_text(self._store, head.cluster) or agreed
        if self._is_witness and not record.id:
            agreed = text
        self._save(replace(record, revision_text=agreed, file=str(self.file)))
        # A gateway's `RevisionManager` has yet to take the policy.
        if local is None or (self._is_witness and local.text == text):
            self._store.remove(LOCAL)

    def _started_with(self, text: str) -> ClusterRecord:
        """Return the record for a start with another text than the recorded one."""
        record = self.record
        if text == text_after_trial(self._paths, record):
            id_ = stored_head(self._paths).cluster_id
            record = replace(record, on_trial=False, next_id="", next_text="")
            return replace(record, text=text, revision_text=text, id=id_)
        if text == record.next_text:
            return self._running(text)
        return replace(self._running(text), base=text, written=False)

    def _running(self, text: str) -> ClusterRecord:
        """Return the record with another text, which completes or overrules a waiting revision."""
        record = self.record
        return replace(
            record, text=text, revision_text=record.next_text or record.revision_text,
            id=record.next_id or record.id, next_id="", next_text="",
        )  # fmt: skip

    def _with_local(self, local: LocalRevision) -> ClusterRecord:
        """Log a local revision, and return the record for its text."""
        message = "a configuration was applied on this node only"
        self._log.info("policy_loaded_locally", message=message)
        record = self._running(local.text)
        id_ = stored_head(self._paths).cluster_id or record.id
        return replace(record, id=id_, on_trial=False)

    async def take_local(self, local: LocalRevision) -> bool:
        """Take a local revision's text, and return False if only the next hafwd can do that."""
        new = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), local.text)
        if waiting_revision(self._paths) != local:  # A decision has cancelled it meanwhile.
            return False
        if compare_configs(self._config, new):
            self._replacing = asyncio.create_task(self._replace_after_answers())
            return False
        self._record_start(local.text)
        self.update_file()
        return True

    async def _replace_after_answers(self) -> None:
        """Have hafwd replace itself, once hafwctl has its answer."""
        await self._wait_for_answers()
        try:
            self._switch.request()
        except HafwError as error:
            self._log.error("config_switch_refused", reason=str(error))

    def mark_agreed(self) -> None:
        """Record that this node's text is the cluster's, because all gateways run it."""
        self._save(replace(self.record, revision_text=self.record.text))

    def conditions(self) -> list[Condition]:
        """Return a warning if the node waits for a restart, or runs a cluster.yaml of its own."""
        record = self.record
        local = waiting_revision(self._paths) if self._store.path(LOCAL).exists() else None
        if local and not (local.is_live and local.text == record.text):
            return [hafwd.REVISION_NEEDS_RESTART()]
        if record.is_local and config_if_valid(record.revision_text) != self._config:
            return [hafwd.REVISION_NOT_IN_FORCE()]
        return []

    @property
    def _meaning(self) -> str:
        """A hash of the running configuration that ignores comments and formatting."""
        text = self.record.text
        if self._hashed is None or self._hashed[0] != text:
            self._hashed = text, content_hash(compared_settings(self._config, text))
        return self._hashed[1]

    def state(self) -> ClusterState:
        """Return how far this node is with the revision that it has learnt last."""
        record = self.record
        return ClusterState(
            record.next_id or record.id,
            meaning="" if record.next_id else self._meaning,
            waiting=self._switch.waiting_for,
            restart=bool(record.next_id) or self.needs_restart_to_undo,
        )

    @property
    def needs_restart_to_undo(self) -> bool:
        """True if the daemons run a revision that was undone, and only a restart ends that."""
        record = self.record
        if record.next_id:
            return record.next_id.endswith(UNDONE)
        return record.id.endswith(UNDONE) and self._switch.needs_restart

    def lacks(self, id_: str) -> bool:
        """Return True if a decision names a cluster.yaml that this node has not taken."""
        return id_ not in ("", self.record.id)

    def runs_like(self, peer: ClusterState) -> bool:
        """Return True if a peer runs the same configuration as this node."""
        return peer.meaning == self._meaning

    async def check(self, text: str, *, on_trial: bool = False) -> ClusterState:
        """Test whether this node could take a text, and say what that needs. Raises HafwError."""
        new = await self._parse(text)
        changes = compare_configs(self._config, new)
        problems = [f"{c.text}: {c.reason}" for c in changes if c.effect is Effect.REFUSED]
        if on_trial:
            problems = problems or self._why_no_trial(new)
        if problems := problems or await self.obstacles(new):
            raise RefusedError("\n".join(problems))
        differs = bool(changes) if self._is_witness else text != self.record.text
        return ClusterState(
            differs=differs or bool(self.record.next_id) or self.record.is_local,
            restart=overall_effect(changes) is not Effect.LIVE,
        )

    def _why_no_trial(self, new: ClusterConfig) -> list[str]:
        """Return the first change that a timer could not undo safely, if there is one."""
        added = sorted(new.nodes.keys() - self._config.nodes.keys())
        reasons = [f"the new node {name} may be a voter by then" for name in added]
        if name := readdressed_node(self._config, new):
            reasons.append(f"{name} may be ACTIVE or lack its old address by then")
        reasons += [
            f"{change.text}: {change.reason}"
            for change in compare_configs(new, self._config)
            if change.effect is Effect.REFUSED
        ]
        return [
            f"a timer cannot undo this ({reason}): apply it without --confirm"
            for reason in reasons[:1]
        ]

    async def obstacles(self, new: ClusterConfig, *, is_local: bool = False) -> list[str]:
        """Return what this machine lacks for another configuration. Raises KernelError."""
        if new == self._config:
            return []
        access = "" if self._is_witness else write_access_problem(self.file, new)
        return [access] if access else await self._switch.problems(new, is_local=is_local)

    async def _parse(self, text: str) -> ClusterConfig:
        """Parse a revision's text, and make sure that it is meant for this node."""
        new = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        name = self._paths.node
        if name not in new.nodes:
            raise RefusedError(f"the revision has no node {name}: use hafwctl node remove {name}")
        if self._is_witness and (new.nodes[name].role != "witness" or has_commands(new)):
            raise RefusedError("a witness takes neither another role nor commands")
        return new

    async def take(self, id_: str, text: str, *, on_trial: bool) -> None:
        """Make a revision's text the one that this node runs. Raises HafwError.

        The method returns only if this hafwd has that configuration. Otherwise hafwd is replaced,
        or RestartNeededError is raised.
        """
        if id_ == self.record.id:
            self._save(replace(self.record, on_trial=on_trial, next_id="", next_text=""))
        elif id_ == self.record.next_id:
            raise RestartNeededError
        else:
            await self._take_another(id_, text, on_trial=on_trial)
        self.update_file()

    async def _take_another(self, id_: str, text: str, *, on_trial: bool) -> None:
        """Record a text that is new to this node, and switch to it."""
        new = await self._parse(text)
        changes = compare_configs(self._config, new)
        if self.before_separation and readdressed_node(self._config, new):
            await self.before_separation(id_, text)
        if changes:
            await self._wait_for_answers()
        if self.record.is_writing:
            self.update_file()  # The next text must find the file and its base alike.
        before = self.record
        record = replace(before, next_id="", next_text="")
        if id_ == before.id + UNDONE and before.base == before.text and not before.written:
            record = replace(record, base=text)  # The operator's edit counts as unapplied again.
        if overall_effect(changes) is not Effect.LIVE:
            on_trial |= before.on_trial  # The text of an undone trial must not reach the file.
            self._save(replace(record, next_id=id_, next_text=text, on_trial=on_trial))
            if running_pid(self._paths, "leased") is not None:
                raise RestartNeededError
            self._restart()  # The node neither votes nor forwards yet.
        else:
            self._save(replace(record, id=id_, text=text, on_trial=on_trial, revision_text=text))
            if not changes:
                return
            try:
                self._switch.request()
            except HafwError:
                self._save(before)
                raise
        await asyncio.sleep(REPLACED_S_MAX)
        self._save(before)
        raise StateError("hafwd has not replaced itself")

    def note_rank(self, rank: str) -> None:
        """Record the newest decision that this witness has been sent."""
        self._save(replace(self.record, rank=rank))

    @asynccontextmanager
    async def answering(self) -> AsyncIterator[None]:
        """Delay a switch while the block works on a request of hafwctl."""
        self._open_requests += 1
        try:
            yield
        finally:
            self._open_requests -= 1

    async def _wait_for_answers(self) -> None:
        """Wait until no request is open, and the last answer has left."""
        for _ in range(round(HOLD_S_MAX / POLL_S)):
            was_open = self._open_requests
            await asyncio.sleep(POLL_S)
            if not (was_open or self._open_requests):
                return

    def update_file(self) -> None:
        """Write the running text to the file, if the text is agreed and the file is unedited."""
        make_private(self.file, self.file.parent / self._config.policy)
        record = self.record
        if record.on_trial:
            return
        found = text_or_nothing(self.file)
        if found == record.text != record.base:
            self._save(replace(record, base=found, written=record.is_writing, is_writing=False))
        elif found == record.base != record.text and not (
            record.is_local or self._belongs_to_gateway()
        ):
            self._save(replace(record, is_writing=True))
            try:
                write_file(self.file, record.text, self.file)
            except (OSError, StateError, RuntimeError) as error:  # RuntimeError: a symlink loop.
                if str(error) != self._write_error:
                    self._log.warning("cluster_file_not_updated", error=str(error))
                self._write_error = str(error)
            else:
                self._save(replace(record, base=record.text, written=True, is_writing=False))

    def _belongs_to_gateway(self) -> bool:
        """Return True if this is a witness that shares its file with a gateway, as in a lab."""
        for name, node in self._config.nodes.items() if self._is_witness else ():
            with suppress(OSError, ValueError, KeyError):
                other = msgspec.json.decode((NodePaths(name).run / "hafwd.json").read_bytes())
                if node.role == "gateway" and other["config"] == str(self.file):
                    return True
        return False

    def _save(self, record: ClusterRecord) -> None:
        """Store a changed record. This blocks, so that no two changes can overlap."""
        if record != self.record or not self._is_recorded:
            self.record = record
            self._is_recorded = True
            with suppress(StateError):  # The store keeps it in memory until the disk has room.
                self._store.write(CLUSTER, encode_with_checksum(record))

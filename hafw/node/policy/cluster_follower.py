"""Bring one node, gateway or witness, to the cluster.yaml of a revision (ADR 0039). Shell.

The one step that counts is writing the record of `hafw.policy.store.cluster_text`, because every
later hafwd starts from it. The running hafwd then replaces itself, and the new one updates the
file. A text that cannot be taken live is only recorded as the next one.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Protocol

import msgspec
import structlog
from msgspec.structs import replace

from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands, without_commands, write_access_problem
from hafw.durable import write_atomically
from hafw.errors import HafwError, RefusedError, StateError
from hafw.node.policy.gateway import RestartNeededError
from hafw.node.policy.policy_files import write_file
from hafw.paths import NodePaths
from hafw.policy.store.cluster_text import (
    ClusterRecord,
    read_record,
    text_after_trial,
    text_or_nothing,
)
from hafw.policy.store.files import CLUSTER, PolicyStore, encode_with_checksum
from hafw.policy.store.generations import UNDONE, ClusterState, content_hash
from hafw.process.instance import running_pid

HOLD_S_MAX = 5.0
"""How long a switch waits for the answers to hafwctl's requests, which it would cut off."""
POLL_S = 0.1
REPLACED_S_MAX = 30.0


class Switch(Protocol):
    """The means by which a running node takes another text: `hafw.node.switch.ConfigSwitch`."""

    waiting_for: str

    async def problems(self, new: ClusterConfig) -> list[str]:
        """Return why this node could not run a configuration."""

    def request(self) -> None:
        """Have hafwd replace itself. Raises HafwError, and then nothing has changed."""


class ClusterFollower:
    """One node's cluster.yaml: the text that it runs, the one that waits, and its file.

    `config` and `text` are what this hafwd has started with. `restart` restarts all daemons.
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
    ) -> None:
        self.file = file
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
        self.former_policy = paths.lib / "policy-before-revision"
        """A pack of the policy in force, kept while the cluster's first revision is undecided."""
        stored = read_record(paths)
        self._is_recorded = stored is not None
        self.record = stored or ClusterRecord(text, text)
        if text != self.record.text:
            self._save(self._started_with(text))

    def _started_with(self, text: str) -> ClusterRecord:
        """Return the record for a start with another text than the recorded one."""
        record = self.record
        if text == text_after_trial(self._paths, record):
            return replace(record, text=text, id=record.id + UNDONE, on_trial=False)
        if text != record.next_text:  # An edit by hand, which also overrules a waiting revision.
            record = replace(record, base=text, written=False, ignored="")
            self.forget_former_policy()
        return replace(record, text=text, id=record.next_id or record.id, next_id="", next_text="")

    @cached_property
    def _meaning(self) -> str:
        """A hash of the running configuration that ignores comments and formatting."""
        values = self._config.model_dump(mode="json", exclude_defaults=True)
        return content_hash(json.dumps(values, sort_keys=True).encode())

    def state(self) -> ClusterState:
        """Return how far this node is with the revision that it has learnt last."""
        record = self.record
        return ClusterState(
            record.next_id or record.id,
            meaning="" if record.next_id or not record.id else self._meaning,
            waiting=self._switch.waiting_for,
            restart=bool(record.next_id),
        )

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
            both = (*changes, *compare_configs(new, self._config))
            problems += [
                f"{change.text}, which needs a restart and so cannot be rolled back by a timer: "
                "apply this change on its own, without --confirm"
                for change in both
                if change.effect is Effect.RESTART
            ][:1]
        if problems := problems or await self.obstacles(new):
            raise RefusedError("\n".join(problems))
        differs = bool(changes) if self._is_witness else text != self.record.text
        return ClusterState(
            differs=differs or bool(self.record.next_id),
            restart=overall_effect(changes) is not Effect.LIVE,
        )

    async def obstacles(self, new: ClusterConfig) -> list[str]:
        """Return what this machine lacks for another configuration. Raises KernelError."""
        if new == self._config:
            return []
        access = "" if self._is_witness else write_access_problem(self.file, new)
        return [access] if access else await self._switch.problems(new)

    async def _parse(self, text: str) -> ClusterConfig:
        """Parse a revision's text, and make sure that it is meant for this node."""
        new = await asyncio.to_thread(parse_cluster, Path("cluster.yaml"), text)
        name = self._paths.node
        if name not in new.nodes:
            raise RefusedError(
                f"the revision has no node {name}: first remove it from the voters, and stop its "
                "hafwd"
            )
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
        changes = compare_configs(self._config, await self._parse(text))
        if changes:
            await self._wait_for_answers()
        before = self.record
        record = replace(before, ignored=self._file_hash(), next_id="", next_text="")
        if id_ == before.id + UNDONE and before.base == before.text and not before.written:
            record = replace(record, base=text)  # The operator's edit counts as unapplied again.
        if overall_effect(changes) is not Effect.LIVE:
            self._save(replace(record, next_id=id_, next_text=text, on_trial=False))
            if running_pid(self._paths, "leased") is not None:
                raise RestartNeededError
            self._restart()  # The node neither votes nor forwards yet.
        else:
            self._save(replace(record, id=id_, text=text, on_trial=on_trial))
            if not changes:
                return
            try:
                self._switch.request()
            except HafwError:
                self._save(replace(before, ignored=record.ignored))
                raise
        await asyncio.sleep(REPLACED_S_MAX)
        self._save(replace(before, ignored=record.ignored))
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

    @contextmanager
    def deciding(self, *, is_first: bool) -> Iterator[Callable[[], None]]:
        """Keep a start from taking the edited files while the cluster decides on a revision.

        A refusal, or the function that is yielded, makes the edit an ordinary one again.
        `is_first` says that there is no generation, so that a start would load an edited policy.
        """
        before = self.record.ignored
        if is_first:
            with suppress(OSError, StateError):
                self._paths.lib.mkdir(parents=True, exist_ok=True)
                pack = self._paths.loaded_pack.read_bytes()
                write_atomically(self.former_policy, pack, mode=0o600)
        self._save(replace(self.record, ignored=self._file_hash()))
        taken = self.record.id, self.record.next_id

        def withdraw() -> None:
            """Undo the above, unless another revision has come meanwhile."""
            if taken == (self.record.id, self.record.next_id):
                self._save(replace(self.record, ignored=before))
            self.forget_former_policy()

        try:
            yield withdraw
        except RefusedError:
            withdraw()
            raise
        self.forget_former_policy()

    def needs_former_policy(self, policy: Path) -> bool:
        """Return True if the first revision was interrupted, and `policy` still has its edit."""
        with suppress(OSError):
            is_older = policy.stat().st_mtime_ns <= self.former_policy.stat().st_mtime_ns
            return is_older and bool(self.record.ignored)
        return False

    def forget_former_policy(self) -> None:
        """Let the next start load the configured policy again, if there is no generation."""
        with suppress(OSError):
            self.former_policy.unlink()

    def update_file(self) -> None:
        """Write the running text to the file, unless it is on trial or the file was edited."""
        record = self.record
        if not self._is_recorded or record.on_trial:
            return
        found = text_or_nothing(self.file)
        if found == record.text != record.base:
            self._save(replace(record, base=found, written=False, ignored=""))
        elif found == record.base != record.text and not self._belongs_to_gateway():
            try:
                if has_commands(self._config):  # They may hold secrets.
                    self.file.chmod(self.file.stat().st_mode & 0o660)
                write_file(self.file, record.text, self.file)
            except (OSError, StateError, RuntimeError) as error:  # RuntimeError: a symlink loop.
                if str(error) != self._write_error:
                    self._log.warning("cluster_file_not_updated", error=str(error))
                self._write_error = str(error)
            else:
                self._save(replace(record, base=record.text, written=True, ignored=""))

    def _belongs_to_gateway(self) -> bool:
        """Return True if this is a witness that shares its file with a gateway, as in a lab."""
        for name, node in self._config.nodes.items() if self._is_witness else ():
            with suppress(OSError, ValueError, KeyError):
                other = msgspec.json.decode((NodePaths(name).run / "hafwd.json").read_bytes())
                if node.role == "gateway" and other["config"] == str(self.file):
                    return True
        return False

    def _file_hash(self) -> str:
        """Return the hash of the file's present text."""
        return content_hash(text_or_nothing(self.file).encode())

    def _save(self, record: ClusterRecord) -> None:
        """Store a changed record. This blocks, so that no two changes can overlap."""
        if record != self.record or not self._is_recorded:
            self.record = record
            self._is_recorded = True
            with suppress(StateError):  # The store keeps it in memory until the disk has room.
                self._store.write(CLUSTER, encode_with_checksum(record))

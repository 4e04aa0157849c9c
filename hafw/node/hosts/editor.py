"""Make a typed edit of the hosts.yaml in force, as an ordinary revision (ADR 0088). Shell."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.ledger.revisions import read_revision, running_policy
from hafw.policy.hosts.document import HostsDocument, parse_hosts
from hafw.policy.hosts.edit import EntryEdit, edited
from hafw.policy.sources import HOSTS_FILE, hosts_text, unpack
from hafw.revisions.changes import LOADED_S, UNCHANGED
from hafw.revisions.leader import RevisionLeader
from hafw.revisions.result import RevisionResult
from hafw.runtime.clients.api import Asker, ConfigRequest
from hafw.runtime.clients.hosts import HostResult

POLL_S = 0.05
COMMENT_MAX = 200


class HostsInForce(NamedTuple):
    """The hosts.yaml of the agreed revision."""

    revision: int
    text: str
    document: HostsDocument


class HostsEditor:
    """The one way in which commands change hosts.yaml. No file that operators edit is read."""

    def __init__(self, paths: NodePaths, leader: RevisionLeader) -> None:
        self._paths = paths
        self._leader = leader
        self.turn = asyncio.Lock()
        """Hold it from `in_force` to the end of `apply`, so that edits wait for each other."""

    def in_force(self) -> HostsInForce:
        """Read the agreed hosts.yaml. Call this in a thread. Raises HafwError."""
        revision = read_revision(self._paths)
        text = hosts_text(revision.policy)
        return HostsInForce(revision.number, text, parse_hosts(text))

    def is_in_policy(self, *words: object) -> bool:
        """Return True if a file of the policy has one of these names or addresses, outside
        comments. Call this in a thread.
        """
        choices = "|".join(re.escape(str(word)) for word in words)
        pattern = re.compile(rf"(?im)^[^#\n]*?(?<![\w.-])(?:{choices})(?![\w.-])")
        texts = unpack(read_revision(self._paths).policy)
        return any(pattern.search(text) for file, text in texts.items() if file != HOSTS_FILE)

    async def apply(
        self, base: HostsInForce, edits: Sequence[EntryEdit], asker: Asker, summary: list[str]
    ) -> HostResult:
        """Apply some edits, and wait until the gateways have them. Raises HafwError.

        The first sentence of `summary` becomes the revision's comment.
        """
        text = await asyncio.to_thread(self._edited, base, edits) if edits else base.text
        if text == base.text:
            return HostResult(False, summary, revision=base.revision)
        comment = " ".join(filter(None, [*summary[:1], asker.comment]))[:COMMENT_MAX]
        request = ConfigRequest(
            "apply", asker.user, texts={HOSTS_FILE: text}, base=base.revision, comment=comment,
            dry_run=asker.dry_run,
        )  # fmt: skip
        result = await self._ask(request)
        objections = [
            *result.risks,
            *(f"this replaces the edited {file.path} on {file.node}" for file in result.replaced),
        ]
        if result.restart:
            raise RefusedError(f"the nodes wait for a restart {UNCHANGED}: see hafwctl status")
        if objections and not asker.force:
            raise RefusedError(
                f"{'; '.join(objections)}; if that is intended, add --yes {UNCHANGED}"
            )
        if objections and not asker.dry_run:
            result = await self._ask(replace(request, accepted=result.risks, may_restart=True))
        warnings = objections
        if asker.dry_run:
            return HostResult(True, summary, warnings, result.head.in_force)
        if not result.decided:
            raise RefusedError(f"the site has changed meanwhile; try again {UNCHANGED}")
        warnings += await self._wait_until_taken(result)
        return HostResult(True, summary, warnings, result.head.in_force)

    def _edited(self, base: HostsInForce, edits: Sequence[EntryEdit]) -> str:
        """Return the new text, if it is valid and would replace nothing but the agreed one."""
        running = running_policy(self._paths)
        agreed = read_revision(self._paths)
        if running and unpack(running) != unpack(agreed.policy):
            raise RefusedError(
                f"{self._paths.node} runs another policy than that of revision {agreed.number}, "
                f"which this would replace {UNCHANGED}. See hafwctl status"
            )
        text = edited(base.text, edits)
        try:
            parse_hosts(text)
        except ConfigError as error:
            reasons = "; ".join(problem.message for problem in error.problems)
            raise RefusedError(f"{reasons} {UNCHANGED}") from None
        return text

    async def _ask(self, request: ConfigRequest) -> RevisionResult:
        """Pass a request to the pipeline."""
        return msgspec.convert(await self._leader.handle(request), RevisionResult)

    async def _wait_until_taken(self, decided: RevisionResult) -> list[str]:
        """Wait for the gateways, and return a warning for each absent one. Raises StateError."""
        number = decided.head.last.number
        now = asyncio.get_running_loop().time
        deadline = now() + 2 * LOADED_S
        while True:
            progress = await self._ask(ConfigRequest("progress", nodes=tuple(decided.nodes)))
            states = {name: node.state for name, node in progress.nodes.items()}
            is_settled = not progress.leading and "taking" not in states.values()
            if is_settled or progress.head.last.number != number or now() > deadline:
                break
            await asyncio.sleep(POLL_S)
        for revision in progress.head.history:
            if revision.number == number and revision.undone:
                raise StateError(f"revision {number} was undone: {revision.undone}")
        late = [name for name, state in states.items() if state not in ("taken", "away")]
        if late and progress.head.last.number == number:
            raise StateError(f"agreed, but not in force on {', '.join(late)}; see hafwctl status")
        away = [name for name in decided.members or states if states.get(name, "away") == "away"]
        return [f"{name} takes the revision when it is back" for name in away]

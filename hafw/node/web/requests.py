"""Carry out the requests of the HTTP API that `WebGuard` has let through, inside hafwd. Shell.

The requests that are too heavy for hafwd are left to a worker.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any, Literal, assert_never

import msgspec

from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.base.ipc.messages import RaftStatus
from hafw.base.paths import NodePaths
from hafw.config.attraction import created_interfaces
from hafw.config.model import ClusterConfig
from hafw.features.membership.group_move import move_group
from hafw.features.metrics.components import MetricsExporter
from hafw.features.operations.raft import commit, member_state_command, would_change
from hafw.kernel.routes import read_local_routes
from hafw.lists.spans import active_spans
from hafw.node.own_status import StatusCollector
from hafw.node.web import contract, effects, model
from hafw.node.web.contract import ApiError
from hafw.node.web.redaction import without_urls
from hafw.node.web.tokens import Token
from hafw.node.web.workers import WebWorkers
from hafw.policy.schema.addresses import list_of
from hafw.policy.schema.list_files import read_entries
from hafw.policy.sets.blocked_hosts import BLOCKED
from hafw.policy.sets.kernel_sets import live_sets
from hafw.policy.sets.list_names import Sets, entries_with_timeouts, is_in_use, sets_by_list
from hafw.revisions.manager import RevisionManager
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.status import departure
from hafw.status.corrections_file import corrected_state
from hafw.status.document import merge
from hafw.status.model import StatusDocument, StatusTables
from hafw.status.raft_rows import history_rows
from hafw.status.rows import build_tables

FRESH_S, PROBE_FRESH_S = 0.9, 0.2
"""How long a document, and the answer to a probe, is reused for other clients."""
ARRIVAL_POLL_S = 0.5
REASON_MAX = 120
"""The longest reason that Raft stores with a member's state."""


class WebOperations:
    """The operations of the HTTP API on one node."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        status: StatusCollector,
        revisions: RevisionManager,
        metrics: MetricsExporter,
        workers: WebWorkers,
    ) -> None:
        self._config = config
        self._paths = paths
        self._node = paths.node
        self._status = status
        self._revisions = revisions
        self._metrics = metrics
        self._workers = workers
        self._raft = RaftClient(paths)
        self._cache: dict[str, tuple[float, Any]] = {}
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def describe(self, token: Token) -> model.Access:
        """Return what a client may know about its own token."""
        role = self._config.nodes[self._node].role
        return {"name": token.name, "scopes": [*token.scopes], "node": self._node, "role": role}

    async def read(
        self, request: contract.PublicRequest | contract.ReadRequest | contract.JobRead
    ) -> bytes:
        """Return the body of the response to a request that changes nothing."""
        match request:
            case contract.Metrics():
                return await self._metrics.page()
            case contract.Read(what):
                body: bytes = await self._cached(what, FRESH_S, partial(self._document, what))
                return body
            case contract.Health() | contract.Active():
                return msgspec.json.encode(await self._probe(request))
            case contract.ReadList(name, limit):
                return msgspec.json.encode(await asyncio.to_thread(self._entries, name, limit))
            case contract.FindFlows():
                self._require_gateway("flows")
                return await self._workers.carry_out(request)
            case contract.ReadTable() | contract.CompareRevisions() | contract.TracePacket():
                self._require_gateway("policy")
                return await self._workers.carry_out(request)
            case _:
                self._require_gateway("hosts")
                return await self._workers.carry_out(request)

    async def change(self, request: contract.Change, token: str, client: str) -> model.Changed:
        """Make a change, given the name of the token and the address of the client."""
        try:
            match request:
                case contract.ChangeList(name, change):
                    return await self._change_list(name, change, client, token)
                case contract.MoveGroup(name, switchover):
                    return await self._move(name, switchover, token)
                case contract.DrainNode() | contract.SetNodeOnline():
                    return await self._set_state(request, token)
                case _:
                    self._require_gateway("hosts")
                    body = await self._workers.carry_out(request, token, client)
                    outcome: model.Changed = msgspec.json.decode(body)
                    return outcome
        finally:
            self._cache = {}

    async def _cached(self, key: str, fresh_s: float, make: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of `make`, reusing one that is at most `fresh_s` old."""
        async with self._locks[key]:
            cache = self._cache  # A result that was begun before a change is not kept.
            if key not in cache or time.monotonic() >= cache[key][0]:
                result = await make()
                cache[key] = time.monotonic() + fresh_s, result
            return cache[key][1]

    # ---- reading -------------------------------------------------------------------------------

    async def _document(self, what: contract.Document) -> bytes:
        """Return one of the documents without parameters, as JSON."""
        document: object
        match what:
            case "status":
                tables = build_tables(self._config, await self._status.full_facts())
                document = merge(self._config.name, [tables])
            case "topology":
                document = self._topology()
            case "history":
                document = await self._history()
            case "traffic":
                document = await self._traffic()
            case "rules":
                document = await self._rules()
            case "lists":
                document = await asyncio.to_thread(self._lists)
            case "revisions":
                document = self._revision_list()
            case "refused":
                self._require_gateway("policy")
                document = await self._workers.refused_packets()
            case _:
                assert_never(what)
        return msgspec.json.encode(document)

    async def _probe(self, request: contract.Health | contract.Active) -> model.Probe:
        """Return whether this node works, or whether its gate is open."""

        async def recent_tables() -> StatusTables:
            """Return the status tables, without asking the daemons unless a gate has changed."""
            return build_tables(self._config, await self._status.recent_facts())

        tables: StatusTables = await self._cached("probe", PROBE_FRESH_S, recent_tables)
        if isinstance(request, contract.Health):
            all_up = all(row["state"] in ("up", "off") for row in tables["daemons"])
            return {"node": self._node, "ok": all_up and not tables["reports"][0]["unfit"]}
        held = {row["group"] for row in tables["groups"] if row["gate"] == "open"}
        if request.group is not None:
            _require_known("group", request.group, self._config.groups)
            held &= {request.group}
        return {"node": self._node, "ok": bool(held)}

    def _topology(self) -> model.Topology:
        """Return the nodes and groups of cluster.yaml, without holders."""
        return {
            "nodes": [
                {
                    "node": name,
                    "role": node.role,
                    "links": [*node.links],
                    "segments": [*node.segments],
                    "interfaces": self._segments_by_interface(name),
                }
                for name, node in self._config.nodes.items()
            ],
            "groups": [
                {
                    "group": name,
                    "holder": None,
                    "segments": group.segments,
                    "candidates": [*group.order],
                }
                for name, group in self._config.groups.items()
            ],
        }

    def _segments_by_interface(self, node: str) -> dict[str, str]:
        """Return the segment of each interface of a node that belongs to only one."""
        ports = self._config.nodes[node].segments
        devices = [port.device for port in ports.values()]
        found = {
            port.device: name for name, port in ports.items() if devices.count(port.device) == 1
        }
        return found | {
            interface.name: interface.segment
            for interface in created_interfaces(self._config, node)
        }

    async def _raft_status(self) -> RaftStatus:
        """Return the status of hafw-raftd. Raises StateError if it does not answer."""
        answer = await self._raft.status_async()
        if isinstance(answer, Unavailable):
            raise StateError(answer.reason)
        return answer

    async def _history(self) -> model.History:
        """Return the moves that this node knows. Raises StateError before Raft has a state."""
        answer = await self._raft_status()
        state = await asyncio.to_thread(corrected_state, self._paths, answer)
        moves = history_rows(self._config, state)
        if answer.read_only and not moves:
            raise StateError("the history is not known: there is no Raft leader")
        return {"moves": moves}

    async def _traffic(self) -> model.Traffic:
        """Return the counters of the segments and of conntrack, from the metrics."""
        at_s, tables = await self._metrics.tables()
        sizes = next(iter(tables.get("conntrack", [])), None)
        return {
            "node": self._node,
            "time_s": at_s,
            "segments": msgspec.convert(tables["segments"], list[model.SegmentTraffic]),
            "conntrack": {"count": sizes["count"], "max": sizes["max"]} if sizes else None,
        }

    async def _rules(self) -> model.Rules:
        """Return the counters of the named rules, from the metrics."""
        _, tables = await self._metrics.tables()
        [walk] = tables.get("walk", [{"age_s": None, "left_out": 0}])
        rules = [{**row, "rule": without_urls(row["rule"])} for row in tables.get("rules", [])]
        return {
            "node": self._node,
            "age_s": walk["age_s"],
            "left_out": walk["left_out"],
            "rules": msgspec.convert(rules, list[model.RuleCounter]),
            "counters": msgspec.convert(tables.get("named", []), list[model.NamedCounter]),
        }

    def _revision_list(self) -> model.Revisions:
        """Return the recent revisions."""
        self._require_gateway("policy")
        head = self._revisions.gateway.head
        return {
            "revisions": [
                {
                    "revision": revision.number,
                    "generation": revision.number,
                    "state": without_urls(head.state_of(revision)),
                    "when": datetime.fromtimestamp(revision.at_s, UTC).isoformat(
                        timespec="seconds"
                    ),
                    "by": revision.by,
                    "hash": revision.hash,
                    "rules": revision.rules,
                    "file": revision.file,
                    "changes": revision.changed_files(),
                    "comment": without_urls(revision.comment),
                }
                for revision in head.history
                if revision.pack
            ]
        }

    # ---- live lists ----------------------------------------------------------------------------

    def _known_lists(self) -> tuple[dict[str, Sets], list[str]]:
        """Return the sets of each live list, and the sets in the kernel. Call it in a thread."""
        self._require_gateway("live lists")
        in_use = live_sets()
        now = self._revisions.lists.clock.now_ms()
        stored = self._revisions.lists.spans
        filled = [name for name, spans in stored.items() if active_spans(spans, now)]
        return sets_by_list([*in_use, *filled]), in_use

    def _sets_of(self, name: str) -> Sets:
        """Return the sets of one live list. Raises ApiError if there is no such list."""
        known = {"blocked": BLOCKED} | self._known_lists()[0]
        _require_known("live list", name, known)
        return known[name]

    def _lists(self) -> model.Lists:
        """Return the live lists with their sizes."""
        (known, in_use) = self._known_lists()
        stored = self._revisions.lists.spans
        now = self._revisions.lists.clock.now_ms()
        active = {name: active_spans(spans, now) for name, spans in sorted(stored.items())}
        counts = {name: len(spans) for name, spans in active.items()}
        return {
            "version": hashlib.sha256(msgspec.msgpack.encode(active)).hexdigest()[:16],
            "lists": [
                {
                    "list": name,
                    "entries": sum(counts.get(set_name, 0) for set_name in sets.values()),
                    "in_use": is_in_use(sets, in_use),
                }
                for name, sets in known.items()
            ],
        }

    def _entries(self, name: str, limit: int) -> model.ListEntries:
        """Return the first entries of a live list, IPv4 before IPv6."""
        sets = self._sets_of(name)
        now = self._revisions.lists.clock.now_ms()
        entries: list[model.ListEntry] = []
        for family, set_name in sets.items():
            spans = active_spans(self._revisions.lists.spans.get(set_name, []), now)
            shown = entries_with_timeouts(spans[: limit + 1], family, now)
            entries += [{"entry": entry, "left_s": left_s} for entry, left_s in shown]
        return {"list": name, "truncated": len(entries) > limit, "entries": entries[:limit]}

    async def _change_list(
        self, name: str, change: contract.ListChange, client: str, token: str
    ) -> model.Changed:
        """Change a live list, unless that would block the client."""
        sets = await asyncio.to_thread(self._sets_of, name)
        blocks = change.action != "remove" and set(sets.values()) <= set(BLOCKED.values())
        if blocks and change.except_local:
            blocks = not await asyncio.to_thread(_is_local, client, self._config)
        await asyncio.to_thread(_check_entries, change.entries, client if blocks else "")
        body = await self._workers.carry_out(contract.ChangeList(name, change, client), token)
        return msgspec.json.decode(body, type=model.Changed)

    # ---- groups and nodes ----------------------------------------------------------------------

    async def _move(
        self, group: str, switchover: contract.Switchover, token: str
    ) -> model.Changed:
        """Move a group, unless the target holds it already."""
        _require_known("group", group, self._config.groups)
        _require_known("node", switchover.to, self._config.nodes)
        tables = build_tables(self._config, await self._status.full_facts())
        rows = tables["groups"]
        if any(row["group"] == group and row["holder"] == switchover.to for row in rows):
            return {"changed": False, "dry_run": switchover.dry_run, "effects": [], "warnings": []}
        if problem := departure.move_refusal(self._config, tables, group, switchover.to):
            override = f"hafwctl group move {group} {switchover.to} --force"
            raise RefusedError(f"{problem}; nothing was changed. To accept an outage: {override}")
        move = api.Move(group, switchover.to, 0.0, dry_run=switchover.dry_run)
        result = await move_group(self._config, self._node, move, f"API token {token}")
        if result["reason"] and not result["moved"]:
            why = f"group {group} was not moved: {result['reason']}"
            if result["released"]:
                raise StateError(f"{why}; the best-ranked node will claim the released lease")
            raise RefusedError(f"{why}; nothing was changed")
        warnings = []
        if not switchover.dry_run and departure.is_probed(tables, group):
            warnings = await self._wait_until_reached(group, switchover.to)
        return {
            "changed": True,
            "dry_run": switchover.dry_run,
            "effects": effects.of_switchover(tables, group, switchover.to),
            "warnings": warnings,
        }

    async def _wait_until_reached(self, group: str, target: str) -> list[str]:
        """Wait until the self-test reaches a new holder; return warnings. Raises StateError."""
        watch = departure.MoveWatch(self._config, group, target)
        problem = await self._lasting_problem(
            lambda status: watch.awaited(status, now=time.monotonic()), departure.REACH_S
        )
        if problem:
            raise StateError(f"{departure.REACH_S:g} s after the move, {problem}")
        if watch.failure:
            raise StateError(watch.failure)
        return [watch.warning] if watch.warning else []

    async def _set_state(
        self, request: contract.DrainNode | contract.SetNodeOnline, token: str
    ) -> model.Changed:
        """Commit a member's state and its reason. The moves of a drain name the token."""
        _require_known("node", request.name, self._config.nodes)
        answer = await self._raft_status()
        is_drain = isinstance(request, contract.DrainNode)
        why = request.body.why
        if is_drain:
            author = f" (API token {token})"
            why = f"{why[: REASON_MAX - len(author)]}{author}" if why else f"API token {token}"
        state: Literal["draining", "online"] = "draining" if is_drain else "online"
        command = member_state_command(answer, request.name, state, why)
        changed = would_change(answer, command)
        tables = build_tables(self._config, await self._status.full_facts())
        if is_drain and (problem := departure.drain_refusal(self._config, tables, request.name)):
            raise RefusedError(
                f"{problem}; nothing was changed. To accept an outage: hafwctl node drain "
                f"{request.name} --force"
            )
        sentences = effects.of_going_online(request.name)
        if is_drain:
            sentences = effects.of_drain(self._config, tables, request.name)
        outcome: model.Changed = {
            "changed": changed,
            "dry_run": request.body.dry_run,
            "effects": sentences if changed else [],
            "warnings": [],
        }
        if request.body.dry_run:
            return outcome
        await asyncio.to_thread(commit, self._node, command)
        if isinstance(request, contract.DrainNode) and request.body.wait_s:
            held = departure.held_by(tables, request.name)
            await self._wait_until_spare(request.name, held, request.body.wait_s)
        return outcome

    async def _wait_until_spare(self, node: str, held: list[str], wait_s: float) -> None:
        """Wait until a node that `held` these groups can be switched off. Raises StateError."""

        def awaited(status: StatusDocument) -> str:
            """Return what the drain still waits for."""
            busy = departure.why_not_drained(self._config, status, node)
            return busy or departure.why_still_needed(self._config, status, node, held)

        if problem := await self._lasting_problem(awaited, wait_s):
            raise StateError(f"{problem}, so keep {node} running; the drain continues")

    # ---- parts ---------------------------------------------------------------------------------

    async def _lasting_problem(self, find: Callable[[StatusDocument], str], wait_s: float) -> str:
        """Poll the status until `find` returns "". Return what it still finds after `wait_s`."""
        deadline = time.monotonic() + wait_s
        while True:
            tables = build_tables(self._config, await self._status.full_facts())
            problem = find(merge(self._config.name, [tables]))
            if not problem or time.monotonic() >= deadline:
                return problem
            await asyncio.sleep(ARRIVAL_POLL_S)

    def _require_gateway(self, what: str) -> None:
        """Raise RefusedError if this node is a witness."""
        if self._config.nodes[self._node].role != "gateway":
            raise RefusedError(f"{self._node} is a witness and has no {what}: ask a gateway")


def _require_known(what: str, name: str, known: dict[str, Any]) -> None:
    """Raise ApiError unless `known` has the name."""
    if name not in known:
        raise ApiError("not_found", f"no {what} is named {name}")


def _is_local(client: str, config: ClusterConfig) -> bool:
    """Return True if the client is in a network that `except_local` leaves out of a list."""
    # This loads the policy's model, which hafwd otherwise does not keep in memory.
    from hafw.policy.lint.own_networks import own_networks, routed_networks

    local = own_networks(config)
    with suppress(KernelError):
        local += routed_networks(read_local_routes())
    with suppress(ValueError):
        address = ip_address(client)
        return any(address in own.network for own in local)
    return False


def _check_entries(entries: list[str], spared: str) -> None:
    """Raise ApiError if an entry is invalid, or if the entries cover the address `spared`."""
    read = read_entries(entries)
    if bad := read.problems + read.doubts:
        raise ApiError("invalid", f"invalid entry {bad[0].text}: {bad[0].why}")
    with suppress(ValueError):
        client = ip_network(spared)
        if not client.is_loopback and not list_of([client]).without(read.addresses).count:
            raise ApiError("refused", f"that would block this client, {spared}")

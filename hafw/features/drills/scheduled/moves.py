"""Move a group to another gateway and back, as `hafwctl group move` does, and check the result.

No move is forced. The node that runs the drill is one of the two gateways, so it observes both
roles. The drill sends no probe traffic: its timeline comes from the node's own gate and counters.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from cluster.gate.deadlines import GateReader
from cluster.lease.move_budget import wait_for_moves_s
from cluster.raft.state import decode_state
from hafw.base.conditions.takeover import DRILL_FAILED
from hafw.base.errors import HafwError, RefusedError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import INHERIT_ON_STDIN
from hafw.features.drills.charts import Span, Timeline
from hafw.features.drills.lag import ms_since, sample_lag
from hafw.features.membership.group_move import move_group
from hafw.runtime.clients import api
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.status.attraction import why_not_arrived
from hafw.status.client import collect_status
from hafw.status.departure import move_refusal
from hafw.status.document import merge
from hafw.status.drill_store import DrillEntry
from hafw.status.model import StatusDocument

HEALTHY_TIMEOUT_S = 60.0
"""How long the node may take to be synced again, and the cluster to be healthy."""
TRANSIENT_PROBLEM_S = 10.0
"""How long to wait for a transient problem to clear before the drill is refused."""
ARRIVAL_S = 30.0
"""How long routers or a cloud may take to follow a move."""
CHECK_S = 10.0
MARGIN_S = 1.0
"""How long the timeline extends before the first move and after the last."""
EACH_S = 0.005
"""The interval at which the timeline samples the gate and the forwarding counters."""


class ThereAndBack:
    """One run of a scheduled drill, which moves a group to another gateway and back.

    `problems` lists why it failed. `moves` has each move's description and its duration in ms.
    `found` has a (when, what was checked, result) row for each check. The group moves from `home`
    to `away` and back.
    """

    def __init__(self, config: ClusterConfig, node: str, entry: DrillEntry) -> None:
        self._config = config
        self._node = node
        self._entry = entry
        self._client = LocalClient(NodePaths(node))
        self.home = self.away = ""
        self._index = self._began_ns = 0
        self.problems: list[str] = []
        self.moves: list[tuple[str, float]] = []
        self.found: list[tuple[str, str, str]] = []
        self.timeline: Timeline | None = None

    def prepare(self) -> None:
        """Choose the target and check that the drill can start, without changing anything.

        Raises HafwError if it should not start now.
        """
        name = self._entry.group
        require_candidate(self._config, self._node, name)
        group = self._config.groups[name]
        self._index = group.index
        time.sleep(self._budget_wait_s(2))
        if self._budget_wait_s(2):
            raise RefusedError(f"group {name} keeps moving; why: hafwctl status -v")
        if problems := self._health_problems(TRANSIENT_PROBLEM_S):
            raise RefusedError(f"the cluster is not healthy: {first_few(problems, 4)}")
        self.home = self._holder()
        self.away = self._node
        if self.home == self._node:
            self.away = next(node for node in group.order if node != self._node)
        if problem := move_refusal(self._config, self._status(), name, self.away):
            raise RefusedError(problem)
        if problem := self._request_move(self.away, 0.0, dry_run=True) or self._check_and_verify(
            "before"
        ):
            raise RefusedError(problem)

    def run(self) -> None:
        """Move the group away and back while recording a timeline, and collect any problems."""
        self._began_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        with record_timeline(
            self._config, self._node, self._index, self._began_ns
        ) as self.timeline:
            time.sleep(MARGIN_S)
            if self._move(self.away, 0.0):
                self._stay()
            if self._holder() != self.home:
                self._move_back()
            time.sleep(MARGIN_S)
        self.problems += [
            f"afterwards: {text}" for text in self._health_problems(HEALTHY_TIMEOUT_S)
        ]
        self._note(self._check_and_verify("afterwards"))
        if (holder := self._holder()) != self.home:
            back = f"hafwctl group move {self._entry.group} {self.home}"
            self._note(f"the group is left on {holder}; to bring it back: {back}")

    def _stay(self) -> None:
        """Leave the group on the other gateway for the planned time, unless the check fails."""
        when = f"on {self.away}"
        end = time.monotonic() + self._stay_s()
        if self._note(self._check(when)):
            return
        while self._holder() == self.away and (left_s := end - time.monotonic()) > 0:
            time.sleep(min(left_s, 0.5))
        if self._holder() == self.away:
            self._note(self._verify_flows(when))
        else:
            self._note(f"the group did not stay on {self.away}; why: hafwctl status -v")

    def _stay_s(self) -> float:
        """Return how long the group stays away, shortened so that preemption cannot move it
        first.
        """
        raft = RaftClient(NodePaths(self._node)).status()
        groups = () if isinstance(raft, Unavailable) else decode_state(raft.state).groups
        limits = [
            group.preempt_after_s / 2
            for group in groups
            if group.index == self._index and group.preempt
        ]
        return min([self._entry.stay_s, *limits])

    def _move(self, target: str, wait_s: float) -> bool:
        """Move the group to `target` and record the attempt. Return True on success."""
        assert self.timeline is not None
        at_ms = ms_since(self._began_ns)
        problem = self._request_move(target, wait_s)
        self.timeline.marks.append(at_ms)
        what = f"move to {target}{' (not made)' if problem else ''}"
        self.moves.append((what, ms_since(self._began_ns) - at_ms))
        return not self._note(problem or self._await_traffic(target))

    def _move_back(self) -> None:
        """Return the group to its first holder, unless that has become the worse gateway."""
        time.sleep(self._budget_wait_s(1, for_fault=True))  # Others may have moved it meanwhile.
        if not self._note(
            move_refusal(self._config, self._status(), self._entry.group, self.home)
        ):
            self._move(self.home, HEALTHY_TIMEOUT_S)

    def _await_traffic(self, target: str) -> str:
        """Wait until routers or the cloud have followed a move. Return the problem, or ""."""
        deadline = time.monotonic() + ARRIVAL_S
        while problem := why_not_arrived(self._status(), self._entry.group, target):
            if time.monotonic() >= deadline:
                return f"{ARRIVAL_S:g} s after the move to {target}, {problem}"
            time.sleep(0.5)
        return ""

    def _status(self) -> StatusDocument:
        """Return the cluster's status as this node sees it."""
        tables = collect_status(self._config, self._node, NodePaths(self._node))
        return merge(self._config.name, [tables])

    def _request_move(self, target: str, wait_s: float, *, dry_run: bool = False) -> str:
        """Request a move of the group, and return why it was refused, or "" on success."""
        request = api.Move(self._entry.group, target, wait_s, dry_run=dry_run)
        try:
            reason = asyncio.run(move_group(self._config, self._node, request, "drill"))["reason"]
        except HafwError as error:
            reason = str(error)
        return f"no move to {target}: {reason}" if reason else ""

    def _check_and_verify(self, when: str) -> str:
        """Run the user's check and verify the flows. Return the first problem, or ""."""
        return self._check(when) or self._verify_flows(when)

    def _check(self, when: str) -> str:
        """Run the user's check command, if there is one. Return the problem, or ""."""
        if not self._entry.check:
            return ""
        problem = run_check(self._entry.check)
        self.found.append((when, "your check", problem or "passed"))
        return problem and f"the check failed {when}: {problem}"

    def _verify_flows(self, when: str) -> str:
        """Verify this node's flows like `hafwctl sync verify`. Return the problem, or "".

        Stale entries are normal after a move and are ignored.
        """
        reply = self._client.verify()
        if isinstance(reply, Unavailable):
            return f"flows were not compared {when}: {reply.reason}"
        audit = next(audit for audit in reply.groups if audit.group == self._index)
        words = f"{audit.flows} flows, {audit.missing} missing in the kernel"
        if audit.differing is not None:
            words += f", {audit.differing} of 256 digests differ from the ACTIVE node's"
        role = "ACTIVE" if audit.active else "BACKUP"
        self.found.append((when, f"{self._node} as {role}", audit.error or words))
        wrong = audit.error or audit.missing or audit.differing
        return f"flows of {self._node} {when}: {audit.error or words}" if wrong else ""

    def _budget_wait_s(self, moves: int, *, for_fault: bool = False) -> float:
        """Return how long the drill must wait before it moves the group this often, or 0."""
        leased = self._client.ask_leased(2.0)
        for group in [] if isinstance(leased, Unavailable) else leased.groups:
            if group.group == self._index:
                return wait_for_moves_s(group.moves_counted_s, moves, for_fault=for_fault)
        return 0.0

    def _holder(self) -> str:
        """Return the name of the node that holds the group, or "no node"."""
        leased = self._client.ask_leased(2.0)
        groups = [] if isinstance(leased, Unavailable) else leased.groups
        ids = [group.holder_id for group in groups if group.group == self._index]
        return next(
            (name for name, member in self._config.nodes.items() if member.id in ids), "no node"
        )

    def _health_problems(self, within_s: float) -> list[str]:
        """Wait up to `within_s` for the cluster to be healthy, and return the remaining
        problems.
        """
        deadline = time.monotonic() + within_s
        while True:
            found = reasons_not_to_drill(self._status())
            if not found or time.monotonic() >= deadline:
                return found
            time.sleep(1.0)

    def _note(self, problem: str) -> bool:
        """Record a problem unless it is empty. Return True if there was one."""
        if problem:
            self.problems.append(problem)
        return bool(problem)


def require_candidate(config: ClusterConfig, node: str, name: str) -> None:
    """Raise RefusedError unless this node is able to run a drill of the named group."""
    if name not in config.groups:
        raise RefusedError(f"no group is named {name}; there are {', '.join(config.groups)}")
    order = config.groups[name].order
    if len(order) < 2:
        raise RefusedError(f"group {name} has one gateway, so it cannot move")
    if node not in order:
        raise RefusedError(f"{node} cannot carry group {name}: run this on {' or '.join(order)}")
    if not config.sync.enabled:
        raise RefusedError("sync.enabled is false, so a move would end every connection")


def reasons_not_to_drill(document: StatusDocument) -> list[str]:
    """Return the reasons not to run a drill: status problems and signs of ongoing maintenance."""
    states = {row["peer"]: row["state"] for row in document["peers"]}
    states |= {row["node"]: row["state"] for row in document["nodes"]}
    # Only a new drill can show that the cause of a failed one is gone.
    problems = [row for row in document["problems"] if row.get("code") != DRILL_FAILED.code]
    found = [f"{row['scope']}: {row['problem']}" for row in problems]
    found += [
        f"{node}: {state}"
        for node, state in states.items()
        if state in ("draining", "maintenance")
    ]
    if any(row["confirm_left_s"] for row in document["policy"]):
        found.append("a policy is awaiting confirmation")
    return found


def run_check(command: Sequence[str]) -> str:
    """Run a check command with a timeout, and return why it failed, or "" on success.

    Any processes that the command started are killed.
    """
    # The variables of hafwd's workers would make a hafwctl wait for a configuration on stdin.
    plain = {key: value for key, value in os.environ.items() if key not in INHERIT_ON_STDIN}
    result = run_process(ProcessSpec(command, CHECK_S, environment=plain, own_session=True))
    if result.start_error:
        return f"{command[0]}: {result.start_error.strerror}"
    if result.timed_out:
        return f"it did not end within {CHECK_S:g} s"
    if (code := result.code) is None:
        return result.error
    output = (result.stdout + result.stderr)[-200:].decode(errors="replace")
    tail = "".join(c if c.isprintable() else " " for c in output)
    return f"exit code {code}: {' '.join(tail.split())}".removesuffix(": ") if code else ""


@contextmanager
def record_timeline(
    config: ClusterConfig, node: str, group: int, began_ns: int
) -> Iterator[Timeline]:
    """Record this gateway's forwarding rate, gate state and replication lag during the block.

    The yielded timeline is complete after the block, except for its marks. Raises HafwError if the
    node has no gate.
    """
    spans: list[Span] = []
    line = Timeline(f"packets through {node}", [], [], {node: spans}, {})
    over = threading.Event()

    def sample(gate: GateReader) -> None:
        before = _forwarded()
        was_open = False
        while not over.wait(EACH_S):
            is_open = gate.left_s(group) > 0
            at_ms = ms_since(began_ns)
            count = _forwarded()
            passed = max(int(at_ms) - len(line.counts), 1)
            line.counts.extend([(count - before) / passed] * passed)
            if is_open:
                spans.append((spans.pop()[0] if was_open else at_ms, at_ms))
            before = count
            was_open = is_open

    with (
        closing(GateReader.open(NodePaths(node))) as gate,
        sample_lag([node], group, began_ns) as lag,
    ):
        thread = threading.Thread(target=sample, args=(gate,), daemon=True)
        thread.start()
        try:
            yield line
        finally:
            over.set()
            thread.join()
    line.lag.update(lag)
    others = {member.id: name for name, member in config.nodes.items() if name != node}
    ends = [*(seen.at_ms for seen in lag[node][1:]), len(line.counts)]
    for seen, end in zip(lag[node], ends, strict=False):
        if seen.holder_id in others:
            # The node's own open gate overrides what it last heard about the holder.
            until = min([end, *(start for start, stop in spans if stop > seen.at_ms)])
            if until > seen.at_ms:
                line.heard.setdefault(others[seen.holder_id], []).append((seen.at_ms, until))


def _forwarded() -> int:
    """Return the number of IPv4 and IPv6 packets that the kernel has forwarded so far."""
    names, values = map(str.split, Path("/proc/net/snmp").read_text().splitlines()[:2])
    count = int(values[names.index("ForwDatagrams")])
    with suppress(FileNotFoundError):  # IPv6 is switched off.
        words = Path("/proc/net/snmp6").read_text().split()
        count += int(words[words.index("Ip6OutForwDatagrams") + 1])
    return count

"""The churn test: replicate changing flows under packet loss, then compare both conntrack tables.

1. gw1 holds the group. Frames on both sync links are dropped at random, in both directions.
2. Flows of every kind are created, changed, reused and deleted. Halfway through, the receiving
   hafw-syncd is killed and restarted.
3. Once both daemons count the same number of flows, the holder sends all flows once more: in its
   periodic refresh, or at once after a new epoch.
4. An independent reader (`ct_compare`) compares both tables field by field.
5. gw2 takes over. No real TCP connection may break, or still be liberal after 5 s.

The test has 1,000,000 flows, and drops 1 % of the frames.
"""

from __future__ import annotations

import errno
import math
import selectors
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from random import Random
from typing import Literal

import click
import msgspec

from hafw.base.conditions import syncd
from hafw.base.errors import HafwError, StateError
from hafw.base.flow import (
    AF_INET,
    IPPROTO_TCP,
    TCP_FLAG_BE_LIBERAL,
    FlowEntry,
    FlowKey,
    Tuple,
    hafw_mark,
)
from hafw.cli.progress import JSON_OPTION
from hafw.kernel.netns import entered
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import RequestSocket
from tests.bench.churn_flows import (
    LONG_S,
    SLOTS_MAX,
    blocking_flow,
    create_message,
    is_snat_to_vip,
    random_flow,
    random_update,
    reuse_nat_binding,
    reuse_tuple,
)
from tests.bench.ct_compare import TableComparison, compare_namespaces
from tests.bench.harness import Progress, conntrack_capacity, socket_in, wait_for
from tests.bench.options import run_benchmark
from tests.bench.sync_testbed import (
    CLIENT,
    GROUP,
    SERVER,
    SyncGateway,
    SyncTestbed,
    sync_testbed,
)

LIBERAL_AFTER_S = 5.0
STEADY_S = 0.4
DOWN_SHARE = 0.05
"""The share of all flows that is created while the receiver is down."""
DOWN_S_MIN = 1.0
LIVE_FROM = 0.75
"""The share of all flows after which the generator waits for the receiver to be synced again."""

BATCH_FLOWS = 40
CHANGES_PER_FLOW = 0.7
TUPLE_REUSE = TRANSLATION_REUSE = 0.05
BLOCKED_SHARE = 0.005

ECHO_PORT = 7777
ECHO_INTERVAL_S = 0.2
ACKNOWLEDGED_S = 1.0
"""The time for the last echo and its delayed ACK."""
CONNECT_WAIT_S = 5.0
ECHO_PAYLOAD = b"there and back again" * 8


@dataclass(frozen=True, slots=True)
class ChurnPlan:
    """The parameters of a churn test. `standing` flows remain; `bound_s` limits each wait."""

    flows: int = 1_000_000
    standing: int = 300_000
    rate: float = 10_000.0
    loss_percent: int = 1
    connections: int = 200
    seed: int = 1
    sweep: Literal["refresh", "take"] = "refresh"
    hold_s: int = 900
    refresh_s: int = 60
    bound_s: float = 900.0


class ChurnReport(msgspec.Struct):
    """The result of a churn test, with times in seconds. The test passed if `problems` is
    empty.
    """

    flows: int
    seed: int
    codec: str = ""
    churn_s: float = 0.0
    requests: dict[str, int] = {}
    refused: dict[str, int] = {}
    frames_lost: int = 0
    down_s: float = 0.0
    back_s: float = 0.0
    settled_s: float = 0.0
    swept_s: float = 0.0
    compared: int = 0
    not_worth: int = 0
    on_replica: int = 0
    differences: dict[str, int] = {}
    examples: dict[str, list[str]] = {}
    connections: int = 0
    strict_again_s: float | None = None
    liberal_after_5_s: int = 0
    owner_counters: dict[str, int] = {}
    replica_counters: dict[str, int] = {}
    problems: list[str] = []


def run_churn(plan: ChurnPlan, say: Progress) -> ChurnReport:
    """Run the churn test in private network namespaces. Failures are listed in the report's
    `problems`.
    """
    report = ChurnReport(plan.flows, plan.seed)
    with (
        conntrack_capacity(plan.standing * 2 + 100_000),
        sync_testbed(hold_s=plan.hold_s, refresh_s=plan.refresh_s, labels=True) as testbed,
    ):
        say("starting two syncds")
        try:
            _run_steps(plan, testbed, report, say)
        except HafwError as error:
            report.problems.append(f"stopped early: {error}")
        report.problems += [f"a daemon failed: {text}" for text in testbed.tracebacks()]
    return report


def _run_steps(plan: ChurnPlan, testbed: SyncTestbed, report: ChurnReport, say: Progress) -> None:
    """Run the steps of the churn test on a testbed, and fill in the report."""
    testbed.start()
    testbed.carry(1)
    report.codec = testbed[1].status().codec
    traffic = EchoConnections(testbed.client, testbed.server, plan.connections)
    try:
        with _request_socket(testbed[1]) as owner, _request_socket(testbed[2]) as replica:
            _generate_churn(plan, testbed, report, owner, replica, say)
            say("waiting until both daemons count the same flows")
            _wait_equal_counts(plan, testbed, report)
            say(f"waiting for the sweep ({plan.sweep})")
            swept_from = time.monotonic()
            report.swept_s = _wait_for_sweep(plan, testbed)
            _wait_equal_counts(plan, testbed, report)
            report.frames_lost = testbed.lost_frames()
            with traffic.paused():
                _compare_tables(plan, testbed, report, time.monotonic() - swept_from, say)
            report.owner_counters = testbed[1].status().counters
            report.replica_counters = testbed[2].status().counters
            say("gw2 takes over")
            _take_over(testbed, report, traffic, replica)
    finally:
        traffic.close()


@contextmanager
def _request_socket(node: SyncGateway) -> Iterator[RequestSocket]:
    """Open a ctnetlink request socket in a gateway's namespace."""
    with entered(node.space):
        sock = RequestSocket()
    with sock:
        yield sock


def _generate_churn(
    plan: ChurnPlan, testbed: SyncTestbed, report: ChurnReport,
    owner: RequestSocket, replica: RequestSocket, say: Progress,
) -> None:  # fmt: skip
    """Generate the flows under packet loss, and restart the receiving hafw-syncd halfway
    through.
    """
    generator = ChurnGenerator(
        owner,
        replica,
        flows=plan.flows,
        standing=plan.standing,
        seed=plan.seed,
        group=GROUP,
    )
    node = testbed[2]
    down_at = 0.0
    starting = threading.Thread(target=testbed[2].start)

    def between(created: int) -> None:
        """Kill, restart or wait for the receiver, depending on how many flows have been
        created.
        """
        nonlocal down_at
        if not down_at and created >= plan.flows // 2:
            node.stop(signal.SIGKILL)
            down_at = time.monotonic()
        elif down_at and not report.down_s and created >= plan.flows * (0.5 + DOWN_SHARE):
            time.sleep(max(0.0, down_at + DOWN_S_MIN - time.monotonic()))
            report.down_s = time.monotonic() - down_at
            starting.start()
        elif report.down_s and not report.back_s and created >= plan.flows * LIVE_FROM:
            # Without this wait, all remaining flows could arrive in the snapshot and none as live
            # events.
            starting.join()
            wait_for(
                lambda: f"gw2 to be synced again ({node.reason})",
                lambda: node.synced,
                plan.bound_s,
            )
            report.back_s = time.monotonic() - down_at
        if created % 10_000 == 0:
            say(f"{created:,} of {plan.flows:,} flows created")

    testbed.lose(plan.loss_percent)
    report.churn_s = generator.run(plan.rate, between)
    report.requests = dict(generator.done)
    report.refused = dict(generator.refused)
    report.problems += [
        f"the kernel rejected the generator's requests: {name} {count}"
        for name, count in generator.refused.items()
        if name.startswith("wrong_")
    ]


def _wait_equal_counts(plan: ChurnPlan, testbed: SyncTestbed, report: ChurnReport) -> None:
    """Wait until both daemons are synced and report the same, stable number of flows.

    The count must be stable because it does not include events that are still queued.
    """
    state = ""
    last = (-1, -1)
    since = 0.0

    def are_equal() -> bool:
        nonlocal state, last, since
        holder = testbed[1].status()
        other = testbed[2].status()
        owned = holder.groups[0].owned
        replicas = other.groups[0].replicas
        state = f"owned {owned}, replicas {replicas}; {other.groups[0].reason}"
        is_postponing = any(found.kind in syncd.FLOWS_POSTPONED for found in holder.conditions)
        if is_postponing or owned != replicas or (owned, replicas) != last:
            last = (owned, replicas)
            since = time.monotonic()
        steady = owned == replicas and time.monotonic() - since >= STEADY_S
        return steady and other.groups[0].synced and holder.groups[0].synced

    report.settled_s += wait_for(lambda: f"equal counts ({state})", are_equal, plan.bound_s)


def _wait_for_sweep(plan: ChurnPlan, testbed: SyncTestbed) -> float:
    """Wait for a new pass in which the holder resends all flows, and return the seconds waited."""
    name = f"passes_{plan.sweep}"
    before = testbed[1].counter(name)
    if plan.sweep == "take":
        testbed.lead(1, contiguous=True)

    def done() -> bool:
        status = testbed[1].status()
        own_pass = status.groups[0].own_pass
        begun = status.counters.get(name, 0) > before
        return (
            begun and own_pass is not None and own_pass.kind == plan.sweep and not own_pass.running
        )

    return wait_for(f"a pass over all flows ({name})", done, plan.bound_s)


def _compare_tables(
    plan: ChurnPlan, testbed: SyncTestbed, report: ChurnReport, refreshed_s: float, say: Progress
) -> None:
    """Compare both conntrack tables and record the differences. The last sweep began `refreshed_s`
    ago.
    """
    found: TableComparison = compare_namespaces(
        testbed[1].space,
        testbed[2].space,
        hold_s=plan.hold_s,
        sender=CLIENT,
        refreshed_s=refreshed_s,
        say=say,
    )
    report.compared = found.owner
    report.not_worth = found.not_worth
    report.on_replica = found.replica
    report.differences = dict(found.differences)
    report.examples = found.examples
    report.problems += [
        f"tables differ: {what} of {count} flows" for what, count in found.differences.items()
    ]
    if not found.owner:
        report.problems.append("nothing was compared: the owner has no flow that needs a replica")


def _take_over(
    testbed: SyncTestbed, report: ChurnReport, traffic: EchoConnections, node: RequestSocket
) -> None:
    """Fail over to gw2, and record whether the real TCP connections continue and become strict."""
    before = traffic.progress()
    begun = time.monotonic()
    testbed.carry(2)
    testbed.lead(2)
    while (passed := time.monotonic() - begun) < LIBERAL_AFTER_S:
        if not traffic.liberal(node):
            report.strict_again_s = passed
            break
        time.sleep(0.05)
    report.connections = len(before)
    report.liberal_after_5_s = traffic.liberal(node)
    if report.liberal_after_5_s:
        report.problems.append(
            f"{report.liberal_after_5_s} flows are liberal after 5 s of packets both ways"
        )
    stuck = sum(after <= old for after, old in zip(traffic.progress(), before, strict=True))
    if stuck or traffic.broken:
        report.problems.append(f"{stuck} connections stalled, broken: {traffic.broken[:3]}")


def render_churn(report: ChurnReport) -> str:
    """Format a churn report as text."""
    requests = ", ".join(f"{count} {name}" for name, count in report.requests.items())
    strict = (
        f"{report.liberal_after_5_s} still liberal after {LIBERAL_AFTER_S:g} s"
        if report.strict_again_s is None
        else f"all strict after {report.strict_again_s:.1f} s"
    )
    lines = [
        f"churn of {report.flows} flows in {report.churn_s:.1f} s (seed {report.seed}, codec "
        f"{report.codec}): {requests}",
        f"{report.frames_lost} frames lost on the sync links; receiver down "
        f"{report.down_s:.1f} s, synced again after {report.back_s:.1f} s",
        f"settled in {report.settled_s:.1f} s, swept in {report.swept_s:.1f} s",
        f"compared: {report.compared} flows with {report.on_replica} entries of the replica; "
        f"{report.not_worth} need no replica",
        f"{report.connections} connections through the other node: {strict}",
    ]
    for what, texts in report.examples.items():
        lines += [f"{what}: {text}" for text in texts]
    lines += [f"PROBLEM: {problem}" for problem in report.problems]
    lines.append("the tables are equal" if not report.problems else "FAILED")
    return "\n".join(lines) + "\n"


class ChurnGenerator:
    """A generator that creates, changes and deletes `flows` conntrack entries, of which `standing`
    remain.

    It writes to the owner's kernel through its own ctnetlink socket, so hafw-syncd sees the
    changes as if packets had caused them.
    """

    def __init__(
        self, owner: RequestSocket, replica: RequestSocket, *, flows: int, standing: int,
        seed: int, group: int,
    ) -> None:  # fmt: skip
        if flows * 2 > SLOTS_MAX:
            raise StateError(
                f"{flows} flows; the generator has addresses for only {SLOTS_MAX // 2}"
            )
        self._owner = owner
        self._replica = replica
        self._flows = flows
        self._standing = standing
        self._seed = seed
        self._rng = Random(seed)
        self._mark = hafw_mark(group, 1, 1)
        self._slot = 0
        self._live: list[FlowEntry] = []
        self._expired: set[FlowKey] = set()
        self._messages: list[tuple[str, FlowEntry, bytes]] = []
        self.made = 0
        self.done: Counter[str] = Counter()
        """The number of requests sent, by kind."""
        self.refused: Counter[str] = Counter()
        """The number of rejected requests, by kind and errno. A flow that has expired may be
        missing. Any other rejection is a bug in the generator and is counted as ``wrong_...``.
        """

    def run(self, rate: float, between: Callable[[int], None]) -> float:
        """Create all flows, `rate` per second (0: unlimited), and return the seconds taken.

        `between` is called after each batch with the number of flows created so far.
        """
        begun = time.monotonic()
        while self.made < self._flows:
            for _ in range(min(BATCH_FLOWS, self._flows - self.made)):
                self._queue_flow()
            self._send()
            between(self.made)
            if rate:
                time.sleep(max(0.0, begun + self.made / rate - time.monotonic()))
        return time.monotonic() - begun

    def _queue_flow(self) -> None:
        """Queue the creation of one flow, together with random deletions, reuse and updates of
        others.
        """
        draw = self._rng.random()
        new: FlowEntry | None = None
        if len(self._live) > self._standing:
            deleted = self._pop_random_flow()
            self._queue("delete", deleted, build_delete(deleted.key))
            if draw < TUPLE_REUSE:
                new = reuse_tuple(deleted, self._next_slot())
                self.done["tuples_reused"] += 1
            elif draw < TUPLE_REUSE + TRANSLATION_REUSE:
                new = reuse_nat_binding(deleted, self._next_slot())
                self.done["translations_reused"] += new is not None
        if new is None:
            slot = self._next_slot()
            new = random_flow(self._seed, self.made, slot, slot, mark=self._mark)
        if is_snat_to_vip(new) and self._rng.random() < BLOCKED_SHARE:
            self._block_replica(new)
        self._queue("create", new, create_message(new))
        self._live.append(new)
        self.made += 1
        if self._rng.random() < CHANGES_PER_FLOW:
            index = self._rng.randrange(len(self._live))
            change = random_update(self._live[index], self._rng)
            self._queue("change", self._live[index], change.message)
            self._live[index] = change.entry

    def _pop_random_flow(self) -> FlowEntry:
        """Remove a random flow from the list of live flows and return it."""
        index = self._rng.randrange(len(self._live))
        self._live[index], self._live[-1] = self._live[-1], self._live[index]
        return self._live.pop()

    def _block_replica(self, entry: FlowEntry) -> None:
        """Insert an entry into the replica's kernel that occupies the NAT binding of `entry`."""
        if not self._replica.execute([create_message(blocking_flow(entry))])[0]:
            self.done["squatters"] += 1

    def _next_slot(self) -> int:
        """Return an address slot that no flow has used yet."""
        self._slot += 1
        return self._slot

    def _queue(self, kind: str, entry: FlowEntry, message: bytes) -> None:
        """Queue a request for the next batch."""
        self._messages.append((kind, entry, message))

    def _send(self) -> None:
        """Send the queued requests in one write, and count the accepted and rejected ones."""
        results = self._owner.execute([message for _kind, _entry, message in self._messages])
        for (kind, entry, _message), code in zip(self._messages, results, strict=True):
            self.done[kind] += 1
            if kind == "create":
                self._expired.discard(entry.key)
            if code:
                expired = code == errno.ENOENT and (
                    (entry.timeout_s or 0) < LONG_S or entry.key in self._expired
                )
                if expired:
                    # The update that would have extended its timeout came too late.
                    self._expired.add(entry.key)
                name = errno.errorcode.get(code, str(code))
                proto = entry.key.orig.proto
                self.refused[f"{kind}_expired" if expired else f"wrong_{kind}_{name}_{proto}"] += 1
        self._messages.clear()


class EchoConnections:
    """`count` real TCP connections from the client to an echo server, which exchange data
    continuously.

    Real packets are needed because the kernel learns the windows of a flow only from packets.
    """

    def __init__(self, client: str, server: str, count: int) -> None:
        with entered(server):
            listener = socket.create_server((SERVER, ECHO_PORT), backlog=count + 1)
        self._clients: list[socket.socket] = []
        self._servers: list[socket.socket] = []
        self.broken: list[str] = []
        with listener:
            listener.settimeout(CONNECT_WAIT_S)
            for _ in range(count):
                sock = socket_in(client)
                sock.bind((CLIENT, 0))
                self._clients.append(sock)
                sock.settimeout(CONNECT_WAIT_S)
                try:
                    sock.connect((SERVER, ECHO_PORT))
                    self._servers.append(listener.accept()[0])
                except OSError as error:
                    self.close()
                    raise StateError(f"no connection through the gateway: {error}") from None
        for sock in (*self._clients, *self._servers):
            sock.setblocking(False)
        self.keys = [self._key(sock) for sock in self._clients]
        self._received = dict.fromkeys(self._clients, 0)
        self._is_paused = False
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @staticmethod
    def _key(sock: socket.socket) -> FlowKey:
        """Return the conntrack key of a client socket's connection."""
        src = ip_address(CLIENT).packed
        dst = ip_address(SERVER).packed
        return FlowKey(0, Tuple(AF_INET, IPPROTO_TCP, src, dst, sock.getsockname()[1], ECHO_PORT))

    def _run(self) -> None:
        """Send on every client socket periodically and echo on the server sockets, until
        closed.
        """
        selector = selectors.DefaultSelector()
        for sock in (*self._clients, *self._servers):
            selector.register(sock, selectors.EVENT_READ)
        by_descriptor = {sock.fileno(): sock for sock in (*self._clients, *self._servers)}
        servers = set(self._servers)
        send_at = 0.0
        while not self._ending.is_set():
            if time.monotonic() >= send_at and not self._is_paused:
                send_at = time.monotonic() + ECHO_INTERVAL_S
                for sock in self._clients:
                    self._send(sock, ECHO_PAYLOAD)
            for key, _ in selector.select(ECHO_INTERVAL_S / 4):
                sock = by_descriptor[key.fd]
                try:
                    text = sock.recv(65536)
                except BlockingIOError:
                    continue
                except OSError as error:
                    text = b""
                    self.broken.append(str(error))
                if not text:
                    selector.unregister(sock)
                elif sock in servers:
                    self._send(sock, text)
                else:
                    self._received[sock] += len(text)
        selector.close()

    def _send(self, sock: socket.socket, text: bytes) -> None:
        """Send without blocking, and record an error as a broken connection."""
        try:
            sock.send(text)
        except BlockingIOError:
            pass  # The send buffer is full; TCP is retransmitting.
        except OSError as error:
            self.broken.append(str(error))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop sending, because unacknowledged data shortens a flow's timeout without an event."""
        self._is_paused = True
        time.sleep(ACKNOWLEDGED_S)
        try:
            yield
        finally:
            self._is_paused = False

    def progress(self) -> list[int]:
        """Return the number of bytes echoed so far on each connection."""
        return list(self._received.values())

    def liberal(self, node: RequestSocket) -> int:
        """Count the connections whose conntrack entry on a gateway is missing or in liberal
        mode.
        """
        count = 0
        for key in self.keys:
            entry = node.get(key)
            tcp = None if entry is None else entry.tcp
            count += tcp is None or bool((tcp.flags_orig | tcp.flags_reply) & TCP_FLAG_BE_LIBERAL)
        return count

    def close(self) -> None:
        """Stop sending and close all connections."""
        if hasattr(self, "_ending"):
            self._ending.set()
            self._thread.join(5)
        for sock in (*self._clients, *self._servers):
            sock.close()


@click.command()
@click.option("--flows", type=click.IntRange(100), default=1_000_000, help="Flows to create.")
@click.option(
    "--standing", type=click.IntRange(10), default=300_000, help="Flows left at the end."
)
@click.option("--rate", type=click.FloatRange(0), default=10_000.0, help="New flows per second.")
@click.option("--loss", type=click.IntRange(0, 90), default=1, help="Percent of frames to drop.")
@click.option("--connections", type=click.IntRange(1), default=200, help="Real TCP connections.")
@click.option("--seed", type=int, default=1, help="Random seed for the flows.")
@click.option(
    "--sweep",
    type=click.Choice(["refresh", "take"]),
    default="refresh",
    help="Wait for the next refresh, or start a new epoch so that all flows are resent at once.",
)
@click.option("--refresh-s", type=click.IntRange(10), default=60, help="Value of sync.refresh_s.")
@click.option("--hold-s", type=click.IntRange(60), default=900, help="Value of sync.hold_s.")
@JSON_OPTION
def main(
    flows: int, standing: int, rate: float, loss: int, connections: int, seed: int, sweep: str,
    refresh_s: int, hold_s: int, json_file: Path | None,
) -> None:  # fmt: skip
    """Replicate changing flows under packet loss, then compare both tables.

    Flows of every kind are created, changed, reused and deleted, and the receiver is restarted
    halfway through. Uses private namespaces, not the lab. Exits 0 only if both kernels end up with
    the same flows.
    """
    if refresh_s * 2 > hold_s:  # The daemons would reject their configuration (`SyncConfig`).
        raise click.BadParameter(
            f"must be at most half of --hold-s ({hold_s})", param_hint="--refresh-s"
        )
    if not math.isfinite(rate):
        raise click.BadParameter("must be a number", param_hint="--rate")
    plan = ChurnPlan(
        flows, standing, rate, loss, connections, seed,
        sweep="take" if sweep == "take" else "refresh", hold_s=hold_s, refresh_s=refresh_s,
    )  # fmt: skip
    if run_benchmark(lambda say: run_churn(plan, say), render_churn, json_file).problems:
        sys.exit(1)

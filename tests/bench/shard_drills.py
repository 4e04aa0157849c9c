"""The drill of a sharded cluster behind ECMP routers: a rehash, a power cut and an added gateway.

One load of verified flows stays open through all steps. After each step every flow must answer,
new connections must open at the first SYN, and no group may have had two ACTIVE nodes.

The labs have four and eight gateways. The load is that of `balance_drills`, from all addresses of
the client and to all port forwards, and each flow sends every 5 s. TCP tracking must stay strict,
and the gates are read 100 times per lease.

- `open`: It opens the flows. The kernels of client and server must not have to retransmit any SYN
  or SYN-ACK. No datagram may be lost.
- `rehash`: It changes the ECMP hash of both routers. No datagram may be lost.
- `power-cut`: It cuts the power of an ACTIVE node, and starts the node again. Datagrams may be
  lost for up to four lease durations.
- `add-node`: It connects a new gateway, and then runs `config apply` (which restarts the nodes one
  by one), `node add` and `group move`. No datagram may be lost.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from pathlib import Path

import click
import msgspec

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress, write_json
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.lab.checkers.overlap import MoveWindow
from hafw.lab.checkers.processes import GateChecker, GateRecord
from hafw.lab.drills.conductor import ESTABLISHED_BEFORE_S, ProgressCallback
from hafw.lab.drills.faults import DRILL_GROUP, ClusterObserver
from hafw.lab.drills.run import READY_BOUND_S, lab_for_drills, save_logs
from hafw.lab.drills.steps import allowed_ms
from hafw.lab.files import Routing, lab_directory
from hafw.lab.lab import Lab, routed_lab
from hafw.lab.namespaces import namespace_of
from hafw.lab.timeouts import wait_until
from tests.bench.added_machines import add_machines, with_added_gateway
from tests.bench.balance_load import PORT, sharded_addresses
from tests.bench.balance_monitor import ASK_S, CheckedRequirement, LoadMonitor, start_in_switch
from tests.bench.harness import run_hafwctl

STEPS = ("rehash", "power-cut", "add-node")
FIRST_SYN_S = 0.9
"""How long a new connection may take. The kernel repeats a SYN after one second."""
REHASHED_MIN = 0.25
"""The least share of flows that a new hash moves. A fair one moves half with two gateways."""
SAMPLES_PER_LEASE = 100
"""How often the gates are read, which is as often as in other drills at the default lease."""
NICENESS = -8
COMMAND_S = 300.0
POLL_S = 0.1
SEGMENTS = ("lan", "wan")


class ShardStep(msgspec.Struct, frozen=True):
    """The result of one step: the requirements that were met, and those that were not."""

    gateways: int
    step: str
    seconds: float
    met: list[str]
    failed: list[str]

    def render(self) -> str:
        """Return the result as lines of text."""
        verdict = "FAILED" if self.failed else "passed"
        lines = [f"{self.gateways} gateways, {self.step}: {verdict} in {self.seconds:.0f} s"]
        lines += [f"  {words}" for words in self.met]
        return "\n".join(lines + [f"  FAILED: {words}" for words in self.failed])


class ShardDrill:
    """The steps of the drill, in a ready lab whose routers use ECMP. Close it after use."""

    def __init__(self, lab: Lab, flows: int, say: ProgressCallback) -> None:
        self._lab = lab
        self._flows = flows
        self._say = say
        self._size = len(lab.gateways)
        self._observer = ClusterObserver(lab)
        self._stack = ExitStack()
        self._checker = self._start_checker(lab.config_file)

    def close(self) -> None:
        """Stop the load and the checker."""
        self._stack.close()

    def run(self, step: str) -> ShardStep:
        """Run one of `STEPS`, or "open", which must come first."""
        scripts: dict[str, Callable[[], Iterator[CheckedRequirement]]] = {
            "open": self._open, "rehash": self._rehash, "power-cut": self._power_cut,
            "add-node": self._add_node,
        }  # fmt: skip
        self._say(f"{self._size} gateways: {step}")
        began = time.monotonic()
        found: list[CheckedRequirement] = []
        try:
            found.extend(scripts[step]())
            found += [self._new_connections(), self._strict()]
            found.append(one_holder_each(self._checker.take()))
        except HafwError as error:
            found.append((f"the step was aborted: {error}", False))
        return ShardStep(
            self._size, step, time.monotonic() - began,
            [words for words, holds in found if holds],
            [words for words, holds in found if not holds],
        )  # fmt: skip

    # ---- the steps ----------------------------------------------------------------------------

    def _open(self) -> Iterator[CheckedRequirement]:
        """Open the load, and require that no first packet is lost."""
        lab = self._lab
        yield self._routers_use(set(lab.gateways))
        repeated = _repeated_syns()
        load = start_in_switch(lab, "load", str(lab.config_file), str(self._flows))
        self._stack.callback(load.close)
        _prefer(load.pid)
        load.ask(b"0", timeout_s=ASK_S)
        self._monitor = LoadMonitor(load, None, self._flows)
        yield from self._flows_answer()
        repeated = _repeated_syns() - repeated
        yield f"{repeated} SYNs or SYN-ACKs were repeated", repeated == 0
        entries = {name: len(self._observer.conntrack(name)) for name in lab.gateways}
        listed = ", ".join(f"{name} {count}" for name, count in entries.items())
        yield f"each gateway tracks flows ({listed})", all(entries.values())
        time.sleep(ESTABLISHED_BEFORE_S)

    def _rehash(self) -> Iterator[CheckedRequirement]:
        """Give both routers another hash, and require that no packet is lost."""
        routers = self._lab.routers
        before = {segment: routers.sample(segment) for segment in SEGMENTS}
        routers.rehash()
        for segment, old in before.items():
            moved = sum(a != b for a, b in zip(old, routers.sample(segment), strict=True))
            words = f"on {segment}, {moved} of {len(old)} sample flows go to another gateway"
            yield words, moved >= REHASHED_MIN * len(old)
        yield from self._flows_answer()

    def _power_cut(self) -> Iterator[CheckedRequirement]:
        """Cut the power of the first group's ACTIVE node, check the flows, and start it again."""
        lab = self._lab
        node = self._observer.holder().node
        fault_ns = lab.silence(node)
        lab.power_off(node)
        yield self._routers_use(set(lab.gateways) - {node})
        heir = self._observer.holder().node
        yield f"{heir} has taken over from {node}", heir != node
        limit_ms = allowed_ms("must", None, lab.config.lease.base_ms, given=False)
        totals = self._monitor.take_totals()
        yield totals.flows_kept()
        outage_ms = (max(totals.lost_ns, default=fault_ns) - fault_ns) / 1e6
        words = f"{len(totals.lost_ns)} datagrams lost within {outage_ms:.0f} ms"
        yield f"{words} (the limit is {limit_ms:.0f} ms)", outage_ms <= limit_ms
        yield self._new_connections()
        lab.heal(node)
        lab.start(node)
        lab.wait_ready(READY_BOUND_S)
        yield self._routers_use(set(lab.gateways))
        yield from self._flows_answer()

    def _add_node(self) -> Iterator[CheckedRequirement]:
        """Add a gateway with the commands of an operator, and move the first group to it."""
        lab = self._lab
        leader = self._lab.gateways[0]
        node, text = with_added_gateway(lab.config_file.read_text(), DRILL_GROUP)
        file = lab_directory() / "grown" / "cluster.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
        file.with_name("policy.yaml").write_text((lab_directory() / "policy.yaml").read_text())
        add_machines(lab, load_cluster(file))
        previous = self._checker
        self._checker = self._start_checker(file)
        previous.close()
        self._hafwctl("config", "apply", str(file.parent), "--yes", "--node", leader)
        lab.start(node)
        if not wait_until(
            READY_BOUND_S, lambda: bool(self._observer.reachable_over(leader, node)), poll_s=POLL_S
        ):
            raise StateError(f"{leader} does not hear {node}")
        self._hafwctl("node", "add", node, "--yes", "--node", leader)
        lab.wait_ready(READY_BOUND_S)
        self._hafwctl("group", "move", DRILL_GROUP, node, "--yes")
        holds = self._observer.holder().node == node and self._observer.may_vote(node)
        yield f"{node} votes and holds group {DRILL_GROUP}", holds
        yield self._routers_use(set(lab.gateways))
        yield from self._flows_answer()

    # ---- their parts --------------------------------------------------------------------------

    def _start_checker(self, file: Path) -> GateChecker:
        """Start a checker of the gates of all gateways in a cluster file."""
        sample_s = self._lab.config.lease.base_ms / 1e3 / SAMPLES_PER_LEASE
        checker = GateChecker(file, DRILL_GROUP, sample_s=sample_s)
        for pid in checker.pids:
            _make_realtime(pid)
        return self._stack.enter_context(closing(checker))

    def _hafwctl(self, *words: str) -> None:
        """Run a command of hafwctl. Raises StateError if it fails."""
        self._say(f"hafwctl {' '.join(words)}")
        run_hafwctl(words, COMMAND_S)

    def _routers_use(self, gateways: set[str]) -> CheckedRequirement:
        """Wait until both routers spread their traffic over exactly these gateways."""
        routers = self._lab.routers
        return f"both routers use {len(gateways)} gateways", wait_until(
            READY_BOUND_S,
            lambda: all(routers.next_hops(segment) == gateways for segment in SEGMENTS),
            poll_s=POLL_S,
        )

    def _flows_answer(self) -> Iterator[CheckedRequirement]:
        """Wait for a fresh answer on every flow, and require that nothing was lost."""
        totals = self._monitor.take_totals()
        yield totals.flows_kept()
        yield f"{len(totals.lost_ns)} datagrams lost", not totals.lost_ns

    def _new_connections(self) -> CheckedRequirement:
        """Connect from each address of the client to the server, and to each port forward."""
        places, clients = sharded_addresses(self._lab.config)
        servers = {place.family: place.server for place in places}
        wanted = [
            ("client", address, servers[family])
            for family in clients
            for address in clients[family]
        ]
        wanted += [("server", place.server, place.vip) for place in places]
        for host, source, target in wanted:
            try:
                with entered(namespace_of(host)):
                    socket.create_connection((target, PORT), FIRST_SYN_S, (source, 0)).close()
            except OSError as error:
                return f"the first SYN from {source} to {target} failed: {error}", False
        return f"{len(wanted)} new connections open at the first SYN", True

    def _strict(self) -> CheckedRequirement:
        """Check that no gateway tracks TCP loosely."""
        loose = any(
            reading.tcp_loose or reading.tcp_be_liberal for reading in self._observer.strict("")
        )
        return "TCP is strict on every gateway", not loose


def one_holder_each(record: GateRecord) -> CheckedRequirement:
    """Check all groups for split brain.

    A rolling restart moves groups at times of its own. So a planned move is taken to begin
    wherever a gateway closes its gate before its lease ends.
    """
    changes = record.deadlines.changes
    lease_ns = record.lease_ns
    groups = list(next(iter(changes.values())))
    for group in groups:
        moves = [
            MoveWindow(new.before_ns, new.seen_ns + lease_ns, lease_ns)
            for node in changes
            for old, new in pairwise(changes[node][group])
            if old.announce_ns > new.seen_ns >= new.announce_ns
        ]
        verdict = msgspec.structs.replace(record, group=group).verdict(moves)
        if verdict.dual_ms:
            return f"group {group} had two ACTIVE nodes for {verdict.dual_ms:.3g} ms", False
        if verdict.problem:
            return f"the gate checker could not decide: {verdict.problem}", False
    return f"none of {len(groups)} groups had two ACTIVE nodes", True


def _make_realtime(pid: int) -> None:
    """Give a checker's ordinary threads a real-time priority, so that they miss no check."""
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            if os.sched_getscheduler(int(thread)) != os.SCHED_FIFO:
                os.sched_setscheduler(int(thread), os.SCHED_FIFO, os.sched_param(1))


def _prefer(pid: int) -> None:
    """Give a child with a session of its own more CPU time than each of the many daemons.

    With autogroups, a nice value counts only within a session (sched(7)).
    """
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, pid, NICENESS)
        Path(f"/proc/{pid}/autogroup").write_text(str(NICENESS))


def _repeated_syns() -> int:
    """Return how many SYNs and SYN-ACKs the kernels of client and server have sent again."""
    total = 0
    for host in ("client", "server"):
        with entered(namespace_of(host)):
            names, values, *_ = Path("/proc/thread-self/net/netstat").read_text().splitlines()
        total += int(values.split()[names.split().index("TCPSynRetrans")])
    return total


@click.command()
@click.argument("names", metavar="[STEP]...", nargs=-1)
@click.option(
    "--gateways", type=click.IntRange(2, 8), help="Number of gateways. [default: 4 and 8]"
)
@click.option(
    "--flows",
    type=click.IntRange(1000, 50_000),
    default=10_000,
    show_default=True,
    help="Number of flows in the load.",
)
@click.option(
    "--heartbeat-ms", type=click.IntRange(1), default=200, show_default=True,
    help="The lab's lease.heartbeat_ms.",
)  # fmt: skip
@click.option(
    "--lease-ms", type=click.IntRange(1), default=1000, show_default=True,
    help="The lab's lease.lease_ms. It is long, because up to ten nodes share this machine.",
)  # fmt: skip
@click.option(
    "--without",
    multiple=True,
    type=click.Choice(["sync", "gate"]),
    help="UNSAFE: leave a protection out, to see the drill fail. Repeatable.",
)
@JSON_OPTION
def main(
    names: tuple[str, ...], gateways: int | None, flows: int, heartbeat_ms: int, lease_ms: int,
    without: tuple[str, ...], json_file: Path | None,
) -> None:  # fmt: skip
    """Test shards behind ECMP routers with different hashes, under a load of verified flows.

    STEP is rehash, power-cut or add-node; the default is all of them. Exits with 0 only if every
    connection opens at its first SYN, no flow is lost, and no group has two ACTIVE nodes.
    """
    if unknown := [name for name in names if name not in STEPS]:
        raise RefusedError(f"there is no step {unknown[0]}; there are {', '.join(STEPS)}")
    if Lab().exists():
        raise RefusedError("this drill builds its own labs; run `hafwctl lab down` first")
    check_writable(json_file)
    steps = []
    for count in [gateways] if gateways else [4, 8]:
        with (
            ended_by_sigterm(),
            progress() as say,
            routed_lab(count, shards=True) as lab,
            lab_for_drills(
                lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms,
                without=frozenset(without), routing=Routing(follow="ecmp"),
            ),
            closing(ShardDrill(lab, flows, say)) as running,
        ):  # fmt: skip
            for name in ("open", *(names or STEPS)):
                steps.append(running.run(name))
                click.echo(steps[-1].render())
                if steps[-1].failed:
                    click.echo(f"the nodes' logs were copied to {save_logs(lab)}", err=True)
                    break
    passed = not any(step.failed for step in steps)
    report = {"flows": flows, "heartbeat_ms": heartbeat_ms, "lease_ms": lease_ms}
    document = {**report, "without": without, "steps": steps, "passed": passed}
    write_json(json_file, msgspec.json.encode(document) + b"\n")
    click.echo(
        f"{'all passed' if passed else 'FAILED'} with {flows} flows "
        f"(heartbeat {heartbeat_ms} ms, lease {lease_ms} ms)"
    )
    if not passed:
        sys.exit(1)

"""The main loop of hafw-awsd. Shell.

The daemon gives up root and all capabilities before its first call. Its root helper reads the gate
and writes the report for hafwd. Each call has a thread, and `hafw.features.aws.core` bounds their
number.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
import traceback
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue

import msgspec

from cluster.gate.deadlines import GateReader
from hafw.base.conditions.model import sentences
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.base.process.root_helper import AsRoot, start_helper
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.features.aws.contract import DAEMON, PEER_FILE, AwsdReport, awsd_config_id
from hafw.features.aws.core import AwsReconciler, CallEnded, CheckRequested, Event, GateSeen
from hafw.features.aws.ec2 import Ec2
from hafw.features.aws.model import Call, Ec2Failure, Point, plan_groups
from hafw.kernel.device_list import mac_of

TICK_S = 1.0
GATE_POLL_S = 0.04
"""The longest time by which the daemon notices a takeover late."""


class Awsd:
    """The hafw-awsd daemon. The constructor raises StateError."""

    def __init__(self, cluster: ClusterConfig, paths: NodePaths) -> None:
        self._paths = paths
        self._log = configure_logs(DAEMON, paths.node)
        plans = plan_groups(cluster, paths.node)
        self._indexes = {plan.group: plan.index for plan in plans}
        self._read_term = AsRoot(self._gate_term)
        self._await_gate = AsRoot(self._poll_gate)
        self._store_report = AsRoot(self._write_report)
        self._cores = {plan.group: AwsReconciler(plan, random.random) for plan in plans}
        self._clients = {
            plan.group: Ec2(plan, partial(self._read_term, plan.group), _mac_text)
            for plan in plans
        }
        self._events: SimpleQueue[tuple[str, Event] | None] = SimpleQueue()
        """The events for each group's core. None stops the daemon."""
        self._report = AwsdReport(os.getpid(), awsd_config_id(cluster, paths.node))

    def run(self, own: Instance) -> None:
        """Reconcile until SIGTERM or SIGINT. SIGUSR1 repeats all checks."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: self._events.put(None))
        signal.signal(signal.SIGUSR1, self._request_check)
        threading.excepthook = _exit_on_bug
        threading.Thread(target=self._watch_gate, daemon=True).start()
        tick_at = 0.0
        while True:
            if time.monotonic() >= tick_at:
                tick_at = time.monotonic() + TICK_S
                self._publish(own)
            until = min([tick_at, *(core.deadline() for core in self._cores.values())])
            with suppress(Empty):
                if (item := self._events.get(timeout=max(0.0, until - time.monotonic()))) is None:
                    return
                group, event = item
                self._start(group, self._cores[group].handle(event, now=time.monotonic()))
            for group, core in self._cores.items():
                self._start(group, core.tick(now=time.monotonic()))

    def _request_check(self, *_: object) -> None:
        """Handle the doctor's signal."""
        for group in self._cores:
            self._events.put((group, CheckRequested()))

    def _watch_gate(self) -> None:
        """Queue the state of the gate whenever it changes, and once per tick."""
        terms: dict[str, int] = {}
        with suppress(OSError):  # The root helper has ended, and the daemon is stopping.
            while True:
                seen = msgspec.json.decode(self._await_gate(terms), type=dict[str, GateSeen])
                for group, event in seen.items():
                    terms[group] = event.term
                    self._events.put((group, event))

    def _start(self, group: str, calls: list[Call]) -> None:
        """Start a thread for each call."""
        for call in calls:
            threading.Thread(target=self._call, args=(group, call), daemon=True).start()

    def _call(self, group: str, call: Call) -> None:
        """Make one call, queue its result, and log it if it is a write."""
        began = time.monotonic()
        result = self._clients[group].call(call)
        self._events.put((group, CallEnded(call, result)))
        if isinstance(call, Point) and call.term:
            facts = {"group": group, "target": str(call.target), "eni": call.eni}
            if isinstance(result, Ec2Failure):
                self._log.warning("aws_write_failed", **facts, error=result.text)
            else:
                took_ms = round((time.monotonic() - began) * 1000)
                self._log.info("aws_written", **facts, took_ms=took_ms)

    def _publish(self, own: Instance) -> None:
        """Write the report for hafwd, log a change of its conditions, and restore the lock."""
        report = self._report
        cores = self._cores.values()
        now = time.monotonic()
        conditions = list(
            dict.fromkeys(condition for core in cores for condition in core.conditions(now=now))
        )
        if conditions != report.conditions:
            self._log.info("aws_changed", conditions=sentences(conditions))
        report.at = now
        report.conditions = conditions
        report.counters = {}
        report.checked_at = min((core.checked_at() for core in cores), default=now)
        report.observations = [core.observation() for core in cores]
        for name, count in (item for core in cores for item in core.counters.items()):
            report.counters[name] = report.counters.get(name, 0) + count
        with suppress(StateError, OSError):
            if not own.in_place():
                own.renew()
            self._store_report(report)

    # ---- in the root helper --------------------------------------------------------------------

    def _gate_term(self, group: str) -> int:
        """Return the term for which a group's gate is open, or 0."""
        with suppress(HafwError, OSError), closing(GateReader.open(self._paths)) as gate:
            return gate.term(self._indexes[group])
        return 0

    def _poll_gate(self, known: dict[str, int]) -> bytes:
        """Wait up to a tick for terms other than `known`. Return each `GateSeen` as JSON."""
        terms = dict.fromkeys(self._indexes, 0)
        peer_at = 0.0
        try:
            with closing(GateReader.open(self._paths)) as gate:
                for _ in range(round(TICK_S / GATE_POLL_S)):
                    terms = {group: gate.term(index) for group, index in self._indexes.items()}
                    if terms != known:
                        break
                    time.sleep(GATE_POLL_S)
        except (HafwError, OSError):  # Without a gate, the node is a BACKUP.
            time.sleep(TICK_S)
        with suppress(OSError, ValueError):
            peer_at = float((self._paths.run / PEER_FILE).read_bytes())
        return msgspec.json.encode(
            {group: GateSeen(term, peer_at) for group, term in terms.items()}
        )

    def _write_report(self, report: AwsdReport) -> None:
        """Write the status report that hafwd reads."""
        report.write(self._paths)


def _mac_text(device: str) -> str:
    """Return an interface's MAC, or one that EC2 does not know if the interface is missing."""
    return mac_of(device) or "00:00:00:00:00:00"


def _exit_on_bug(failure: threading.ExceptHookArgs) -> None:
    """End the daemon when a thread fails, because the core would wait for it for ever."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Start hafw-awsd for a node: load botocore, drop root, and run."""
    os.environ["HOME"] = "/nonexistent"  # An administrator's own ~/.aws is not for the daemon.
    paths = NodePaths(name)
    with claim_instance(paths, DAEMON) as own:
        awsd = Awsd(config, paths)
        user = user_of(DAEMON)
        start_helper(DAEMON, user)
        drop_privileges(user)
        awsd.run(own)


if __name__ == "__main__":
    daemon_main("hafw-awsd", "Moves routes and Elastic IPs in AWS. Started by hafwd.", _run)

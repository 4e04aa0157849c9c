"""hafw-classd: passes packets from the kernel's queues to the classifier workers. Shell.

A verdict needs CAP_NET_ADMIN, and code that hangs cannot enforce its own time limit. This process
therefore issues the verdicts, and neither runs user code nor parses packets. Like the other
daemons, it outlives hafwd.
"""

from __future__ import annotations

import argparse
import math
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from hafw.base.conditions import services
from hafw.base.conditions.model import sentences
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import Capability, drop_privileges
from hafw.classifier import protocol
from hafw.classifier.backlog import PacketBacklog
from hafw.classifier.protocol import ClassdReport, ClassifierSpec
from hafw.classifier.startup import ENDED, START_S_MAX, ClassifierProcess, printable

if TYPE_CHECKING:
    import structlog
    from netfilterqueue import Packet

CHECK_INTERVAL_S = 0.25
"""The interval at which settings and workers are checked and the report is written."""
HUNG_S = 2.0
"""A worker that spends this long on one packet is killed."""
RESTART_S = 1.0
"""The minimum time between two starts of a worker."""
RETRY_S = 5.0
"""The time between attempts to start changed code while the previous code still runs."""
ALARM_S = 60.0
"""How long the alarm stays after a packet was handled by the `fail` setting."""
COUNTERS = ("accepted", "dropped", "failed", "late", "overflowed", "starts")
_CAPABILITIES = (
    Capability.NET_ADMIN,
    Capability.DAC_READ_SEARCH,
    Capability.KILL,
    Capability.SETGID,
    Capability.SETUID,
)
"""NET_ADMIN is for verdicts. The others are for starting and ending workers of another user."""


def _is_silent(worker: ClassifierProcess) -> bool:
    """Return True if no message of the worker is waiting. One may be, if this daemon stalled."""
    return not select.select([worker.socket], [], [], 0)[0]


class _Classifier:
    """One running classifier: its kernel queue, its worker, and a replacement worker while it
    starts.

    Raises OSError if the queue cannot be bound.
    """

    def __init__(self, order: ClassifierSpec, log: structlog.stdlib.BoundLogger) -> None:
        from hafw.classifier.queue import KernelQueue

        self._order = order
        self._log = log.bind(child=order.name)
        self.line: PacketBacklog[Packet] = PacketBacklog(
            order.queue_packets, order.timeout_ms / 1000
        )
        self._counts = dict.fromkeys(COUNTERS, 0)
        self._worker: ClassifierProcess | None = None
        self._starting: ClassifierProcess | None = None
        self._started_at = self._failed_at = -math.inf
        self._why_down = self._why_failed = self._why_old = ""
        self._last_started: ClassifierSpec | None = None
        self._queue = KernelQueue(order.queue, self._on_packet)
        self._apply_settings()

    def update(self, order: ClassifierSpec) -> None:
        """Switch to new settings if they changed. The old worker answers until the new one is
        ready.
        """
        if order != self._order:
            self._order = order
            self._failed_at = -math.inf
            self._why_old = ""
            self._apply_settings()

    def _apply_settings(self) -> None:
        """Apply the current settings to the queues and start a worker for them."""
        order = self._order
        self.line.packets_max = order.queue_packets
        self.line.timeout_s = order.timeout_ms / 1000
        # The kernel's queue is longer than ours, because it does not count what it accepts.
        self._queue.limit(2 * order.queue_packets, accept_more=order.fail == "accept")
        self._start()

    def readers(self) -> Iterator[tuple[socket.socket, Callable[[], None]]]:
        """Yield each socket to wait on, with the function to call when it is readable."""
        if self._worker:
            yield self._worker.socket, self._on_answer
        if self._starting:
            yield self._starting.socket, self._on_started
        yield self._queue.socket, self._queue.read

    def close(self) -> None:
        """Kill the workers, apply the `fail` verdict to waiting packets, and unbind the queue."""
        self._kill()
        for packet in self.line.overdue(now=math.inf):
            self._fail(packet, "failed", "it was stopped")
        self._queue.close()

    # ---- packets ---------------------------------------------------------------------------

    def _on_packet(self, packet: Packet) -> None:
        """Queue a packet from the kernel, or apply the `fail` verdict if there is no worker or no
        room.
        """
        if self._why_down:
            self._fail(packet, "failed", self._why_down)
        elif self.line.add(packet, now=time.monotonic()):
            packet.retain()
        else:
            self._fail(packet, "overflowed", "its queue was full")

    def advance(self, now: float) -> None:
        """Apply the `fail` verdict to overdue packets, and send the next packet to an idle
        worker.
        """
        for late in self.line.overdue(now=now):
            self._fail(late, "late", f"no answer within {self._order.timeout_ms} ms")
        if self._worker and (packet := self.line.ask(now=now)):
            try:
                self._worker.socket.send(packet.get_payload())
            except OSError:
                self._down(ENDED)

    def _on_answer(self) -> None:
        """Read the worker's answer and issue the verdict for its packet."""
        assert self._worker
        kind, rest = self._worker.receive()
        if not kind:
            self._down(ENDED)
        elif (packet := self.line.answered()) is None:
            return
        elif kind == protocol.ACCEPTED:
            if bits := int.from_bytes(rest[:4]) & ~protocol.ANSWER_TAG_MASK:
                packet.set_mark(protocol.ANSWER_TAG | bits)
            packet.accept()
            self._counts["accepted"] += 1
        elif kind == protocol.DROPPED:
            packet.drop()
            self._counts["dropped"] += 1
        else:
            self._fail(packet, "failed", printable(rest))

    def _fail(self, packet: Packet, counter: str, why: str) -> None:
        """Accept or drop an unclassified packet according to `fail`, and count and log the
        failure.
        """
        if self._order.fail == "accept":
            packet.accept()
        else:
            packet.drop()
        self._counts[counter] += 1
        now = time.monotonic()
        if now - self._failed_at >= ALARM_S:
            self._log.error("classifier_failed", why=why, fail=self._order.fail)
        self._failed_at = now
        self._why_failed = why

    # ---- workers ---------------------------------------------------------------------------

    def _is_hung(self, now: float) -> bool:
        """Return True if the worker's answer is overdue, and is not just waiting to be read."""
        if self._worker is None or self.line.asked_at is None or now - self.line.asked_at < HUNG_S:
            return False
        return _is_silent(self._worker)

    def supervise(self, now: float) -> None:
        """Kill a worker that hangs or starts too slowly, and start a new one when due."""
        if self._is_hung(now):
            self._down("it hung, and was killed")
        if self._starting and now - self._started_at >= START_S_MAX and _is_silent(self._starting):
            self._start_failed(f"it did not start within {START_S_MAX:g} s")
        if self._starting:
            return
        waited_s = now - self._started_at
        if self._worker is None and waited_s >= RESTART_S:
            # Prefer the previous code, because the changed code is known not to start.
            self._start(self._last_started if self._why_old else None)
        elif self._worker and self._why_old and waited_s >= RETRY_S:
            self._start()

    def _start(self, order: ClassifierSpec | None = None) -> None:
        """Start a new worker process, replacing any that is still starting."""
        if self._starting:
            self._starting.kill()
        self._starting = None
        self._started_at = time.monotonic()
        try:
            self._starting = ClassifierProcess(order or self._order)
        except OSError as error:
            self._start_failed(f"it cannot be started: {error.strerror}")

    def _on_started(self) -> None:
        """Read a starting worker's first message, and switch to that worker if it is ready."""
        assert self._starting
        if why := self._starting.start_error():
            self._start_failed(why)
            return
        if self._worker:
            self._worker.kill()
        self._worker = self._starting
        self._starting = None
        self._why_down = ""
        self._last_started = self._worker.order
        if self._last_started == self._order:
            self._why_old = ""
        self.line.ask_anew()
        self._counts["starts"] += 1
        self._log.info("classifier_started")

    def _start_failed(self, why: str) -> None:
        """Handle a worker that failed to start, keeping the running worker if there is one."""
        if self._worker is None:
            self._why_old = ""  # The next start tries the current settings.
            self._down(why)
            return
        if self._starting:
            self._starting.kill()
        if why != self._why_old:
            self._log.error("classifier_start_failed", why=why)
        self._starting = None
        self._why_old = why

    def _down(self, why: str) -> None:
        """Mark the classifier as down, kill its workers and apply the `fail` verdict to waiting
        packets.
        """
        self._log.error("classifier_ended", why=why)
        self._why_down = why
        self._kill()
        self.line.ask_anew()
        for packet in self.line.overdue(now=math.inf):
            self._fail(packet, "failed", why)

    def _kill(self) -> None:
        """Kill the running and the starting worker."""
        for worker in filter(None, (self._worker, self._starting)):
            worker.kill()
        self._worker = self._starting = None

    def add_to(self, report: ClassdReport) -> None:
        """Add this classifier's counters and alarms to the report for hafwd."""
        name = self._order.name
        fail = self._order.fail
        for counter, count in self._counts.items():
            report.counters[f"classifier_{name}_{counter}"] = count
        report.counters[f"classifier_{name}_overflowed"] += self._queue.dropped()
        if self._why_old:
            report.conditions.append(
                services.CLASSIFIER_OUTDATED(classifier=name, reason=self._why_old)
            )
        if self._why_down:
            report.conditions.append(
                services.CLASSIFIER_DOWN(classifier=name, mode=fail, reason=self._why_down)
            )
        elif report.at - self._failed_at < ALARM_S:
            report.conditions.append(
                services.CLASSIFIER_FAILED(classifier=name, mode=fail, reason=self._why_failed)
            )


class _Classd:
    """The main loop of hafw-classd, which runs the classifiers that hafwd's settings file
    lists.
    """

    def __init__(self, paths: NodePaths, own: Instance) -> None:
        self._paths = paths
        self._own = own
        self._log = configure_logs(protocol.DAEMON, paths.node)
        self._orders: list[ClassifierSpec] = []
        self._running: dict[str, _Classifier] = {}
        self._stopping = False

    def stop(self, *_signal: object) -> None:
        """Make the main loop end; used as the SIGTERM handler."""
        self._stopping = True

    def run(self) -> None:
        """Serve packets and workers until stopped, then close all classifiers."""
        check_at = 0.0
        classifiers = self._running.values()
        while not self._stopping:
            now = time.monotonic()
            if now >= check_at:
                check_at = now + CHECK_INTERVAL_S
                self._reconcile(now)
            for classifier in classifiers:
                classifier.advance(time.monotonic())
            until = min([check_at, *filter(None, (c.line.deadline() for c in classifiers))])
            readers = dict(reader for c in classifiers for reader in c.readers())
            for ready in select.select(readers, [], [], max(0.0, until - time.monotonic()))[0]:
                if ready.fileno() >= 0:  # An earlier reader may have closed it.
                    readers[ready]()
        for classifier in classifiers:
            classifier.close()

    def _reconcile(self, now: float) -> None:
        """Reload the settings file, start, update or stop classifiers to match, and write the
        report.
        """
        with suppress(OSError, msgspec.MsgspecError):  # The previous settings stay in force.
            content = (self._paths.run / protocol.SPECS_FILE).read_bytes()
            self._orders = msgspec.json.decode(content, type=list[ClassifierSpec])
        for name in self._running.keys() - {order.name for order in self._orders}:
            self._running.pop(name).close()
        report = ClassdReport(at=now)
        for order in self._orders:
            if order.name not in self._running:
                try:
                    self._running[order.name] = _Classifier(order, self._log)
                except (OSError, ImportError) as error:
                    report.conditions.append(
                        services.CLASSIFIER_NO_QUEUE(classifier=order.name, error=str(error))
                    )
                    continue
            classifier = self._running[order.name]
            classifier.update(order)
            classifier.supervise(now)
            classifier.add_to(report)
        report.alarms.extend(sentences(report.conditions))
        with suppress(StateError, OSError):  # /run may be full; touching the lock needs no space.
            if not self._own.in_place():
                self._own.renew()
            self._paths.lock(protocol.DAEMON).touch()
            report.write(self._paths)


def main() -> None:
    """Run hafw-classd from the command line."""
    parser = argparse.ArgumentParser(prog="hafw-classd", description="Run the classifiers.")
    parser.add_argument("--node", required=True)
    try:
        paths = NodePaths(parser.parse_args().node)
        with claim_instance(paths, protocol.DAEMON) as own:
            drop_privileges(None, _CAPABILITIES)
            classd = _Classd(paths, own)
            signal.signal(signal.SIGTERM, classd.stop)
            classd.run()
    except HafwError as error:
        sys.exit(f"hafw-classd: error: {error}")


if __name__ == "__main__":
    main()

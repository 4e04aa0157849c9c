"""The main loop of hafw-acctd, which moves records from the kernel to files and collectors. Shell.

It depends on no other daemon, and none depends on it. It learns from the gate which groups this
node holds.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import time
from collections import Counter
from collections.abc import Container, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition, services
from hafw.base.conditions.model import sentences
from hafw.base.errors import HafwError, KernelError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import Capability, drop_privileges, user_of
from hafw.base.process.root_helper import AsRoot, Descriptor, start_helper
from hafw.base.process.signals import wake_on_signals
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.features.accounting import contract
from hafw.features.accounting.files import VERSION, JsonLinesFile
from hafw.features.accounting.flows import FlowReader, format_flows
from hafw.features.accounting.ipfix import EgressInterfaces, IpfixExporter, data_sets
from hafw.features.accounting.names import RuleNameHistory
from hafw.features.accounting.packets import read_packet
from hafw.features.accounting.sockets import (
    EVENTS_PER_BATCH,
    DestroyEventSocket,
    read_and_reset_counters,
)
from hafw.kernel import bpf, sysctl
from hafw.kernel.fast_flows import FastFlows
from hafw.kernel.nflog import NflogSocket

TICK_S = 1.0
BATCH_PAUSE_S = 0.005
"""The pause after the queues are drained, so that the daemon does not wake for every flow."""
ALARM_S = 60.0
NICE = 10
COUNTERS = (
    "flows", "records", "filtered", "uncounted", "left_out", "file_left_out", "ipfix_left_out",
    "packets", "packets_left_out", "gaps",
)  # fmt: skip


@cache
def _interface_name(index: int) -> str:
    """Return the name of an interface, or its index as text if it does not exist."""
    with suppress(OSError):
        return os.fsencode(socket.if_indextoname(index)).decode(errors="replace")
    return str(index)


class Acctd:
    """The accounting daemon, which writes flow and packet records to files and IPFIX
    collectors.
    """

    def __init__(self, cluster: ClusterConfig, paths: NodePaths) -> None:
        if (config := cluster.accounting) is None:
            raise RefusedError("cluster.yaml has no section `accounting`")
        node = paths.node
        self._destroy_events = DestroyEventSocket() if config.flows else None
        self._cluster = cluster
        self._config = config
        self._paths = paths
        self._log = configure_logs(contract.DAEMON, node)
        before = contract.AcctdReport.read(paths)
        self._counters = Counter(dict.fromkeys(COUNTERS, 0) | before.counters)
        self._counters["gaps"] += bool(before.at)
        self._report = contract.AcctdReport(pid=os.getpid(), config=contract.config_id(cluster))
        self._names = RuleNameHistory(paths.run / "acctd.names")
        self._reader = FlowReader(config, node, self._names.of_mark, self._counters)
        self._reader.parts.last_pass = before.last_pass
        self._interfaces = EgressInterfaces()
        self._exporters = [
            IpfixExporter(collector, cluster.nodes[node].id) for collector in config.ipfix
        ]
        self._files = {
            kind: JsonLinesFile(
                Path(config.folder, f"{node}.{kind}.jsonl"), node, config.file_mb << 20,
                config.files,
            )
            for kind, wanted in (("flows", config.flows), ("packets", config.log_groups))
            if wanted and config.folder
        }  # fmt: skip
        gap_ms = round((time.monotonic() - before.at) * 1000) if before.at else None
        for file in self._files.values():
            file.notice("start", version=VERSION, gap_ms=gap_ms)
        self._groups: dict[int, NflogSocket] = {}
        # Mapping the gate's BPF map requires write access, so only the root helper does it.
        self._gate: GateReader | None = None
        self._read_gate = AsRoot(self._open_groups)
        self._open_gate = AsRoot(self._reopen_gate)
        self._fast_flows: FastFlows | None = None
        self._open_fast_counts = AsRoot(self._open_fast_program)
        self._store_report = AsRoot(self._write_report)
        self._interim: Iterator[list[bytes]] | None = None
        self._interim_at = time.monotonic() + (config.interim_s or 0)
        self._recent_alarms: dict[Condition, float] = {}
        """Alarms about past events, each with the time until which it is shown."""
        self._stopping = False

    def run(self, own: Instance) -> None:
        """Process records until SIGTERM or SIGINT, then write the counts of the open flows."""
        signals = wake_on_signals(self._stop, signal.SIGTERM, signal.SIGINT)
        tick_at = 0.0
        while not self._stopping:
            if time.monotonic() >= tick_at:
                tick_at = time.monotonic() + TICK_S
                self._tick(own)
            if not self._process_batch():
                time.sleep(BATCH_PAUSE_S)
                descriptors = [
                    source.socket.fileno()
                    for source in (self._destroy_events, *self._groups.values())
                    if source
                ]
                select.select(
                    [signals, *descriptors], [], [], max(0.0, tick_at - time.monotonic())
                )
        # The host may be shutting down, which would lose the counters of its conntrack entries.
        self._begin_interim(0)
        until = time.monotonic() + contract.STOP_S
        while (more := self._process_batch()) and time.monotonic() < until:
            pass
        for file in self._files.values():
            file.notice("stop", complete=not more)
        self._tick(own)

    def _stop(self, *_: object) -> None:
        """Handle a termination signal by asking the main loop to stop."""
        self._stopping = True

    def _process_batch(self) -> bool:
        """Write one batch of records, finished flows first. Return True if more may be waiting."""
        now_ns = time.time_ns()
        ended = self._destroy_events.read() if self._destroy_events else []
        # Without replication, every entry is a flow of its own.
        held = self._held_by_gate() if ended and self._cluster.sync.enabled else range(16)
        self._names.refresh(now_ns=now_ns)
        self._write_flows(ended, held)
        if len(ended) == EVENTS_PER_BATCH:
            return True
        more = False
        for number, group in self._groups.items():
            read = partial(read_packet, self._paths.node, number, now_ns=now_ns)
            if packets := [
                read(attributes, self._names.of_prefix, _interface_name)
                for attributes in group.read()
            ]:
                self._counters["packets"] += len(packets)
                self._counters["packets_left_out"] += self._files["packets"].write(packets)
                more = True
        try:
            if self._interim is not None:
                self._write_flows(next(self._interim), None)
                return True
        except StopIteration:
            self._reader.parts.end_pass()
        except OSError as error:
            self._raise_alarm(services.ACCOUNTING_DUMP_FAILED(error=str(error)))
        self._interim = None
        return more

    def _held_by_gate(self) -> Container[int]:
        """Ask the root helper for the indexes of the groups that this node holds."""
        try:
            return set(self._read_gate())
        except OSError:  # The root helper has ended, and the daemon is stopping.
            return ()

    def _open_groups(self) -> bytes:
        """Return the indexes of the groups whose gate is open."""
        indexes = (group.index for group in self._cluster.groups.values())
        return bytes(index for index in indexes if self._gate and self._gate.left_s(index))

    def _reopen_gate(self) -> None:
        """Open the gate's map again, because it may have been replaced."""
        old = self._gate
        self._gate = GateReader.open(self._paths)
        if old is not None:
            old.close()

    def _open_fast_program(self) -> Descriptor | None:
        """Return the program that reports the fast path's counts, if hafw-syncd has pinned one."""
        fd = bpf.open_pin_if_present(self._paths.fast_counts)
        return None if fd is None else Descriptor(fd)

    def _reopen_fast_flows(self) -> None:
        """Use the fast path's newest program. The last one is kept, for its saved counts."""
        if (fd := self._open_fast_counts()) is not None:
            old = self._fast_flows
            self._fast_flows = FastFlows(fd)
            self._reader.take_fast = partial(self._fast_flows.counts, reset=True)
            if old is not None:
                old.close()

    def _write_report(self, report: contract.AcctdReport) -> None:
        """Write the status report that hafwd reads."""
        report.write(self._paths)

    def _write_flows(self, messages: list[bytes], held: Container[int] | None) -> None:
        """Convert conntrack messages to flow records, and send them to the collectors and the
        file.
        """
        if flows := self._reader.records(messages, held, now_ns=time.time_ns()):
            if self._exporters:
                self._interfaces.refresh()
            for biflow in {exporter.biflow for exporter in self._exporters}:
                for data_set, records in data_sets(flows, self._interfaces.towards, biflow=biflow):
                    for exporter in self._exporters:
                        if exporter.biflow == biflow:
                            exporter.send(data_set, records)
            if "flows" in self._files:
                self._counters["file_left_out"] += self._files["flows"].write(format_flows(flows))

    def _begin_interim(self, age_s: int) -> None:
        """Start a pass that writes interim records for open flows older than `age_s`."""
        if self._destroy_events:
            now_ns = time.time_ns()
            before_ns = now_ns - age_s * 10**9
            self._reader.parts.begin_pass(now_ns=now_ns, before_ns=before_ns)
            self._interim = read_and_reset_counters(
                partial(self._reader.has_news, before_ns=before_ns)
            )

    def _raise_alarm(self, condition: Condition) -> None:
        """Show an alarm in the status report for the next `ALARM_S` seconds."""
        self._recent_alarms[condition] = time.monotonic() + ALARM_S

    def _tick(self, own: Instance) -> None:
        """Do the work of each second: reconcile, start a due interim pass, flush files, and
        report.
        """
        now = time.monotonic()
        each_s = self._config.interim_s
        alarms = list(self._reconcile(own))
        if each_s and self._interim is None and now >= self._interim_at:
            self._interim_at = now + each_s
            self._begin_interim(each_s)
        self._count_losses()
        for file in self._files.values():
            file.close()
        alarms += [file.condition for file in self._files.values() if file.condition]
        alarms += [exporter.condition for exporter in self._exporters if exporter.condition]
        alarms += [alarm for alarm, until in self._recent_alarms.items() if now < until]
        report = self._report
        if alarms != report.conditions:
            self._log.warning("accounting_alarms_changed", alarms=sentences(alarms))
        report.at = now
        report.counters = dict(self._counters)
        report.alarms = sentences(alarms)
        report.conditions = alarms
        report.notes = self._names.notes
        report.last_pass = self._reader.parts.last_pass
        with suppress(StateError, OSError):
            self._store_report(report)

    def _count_losses(self) -> None:
        """Add newly dropped records to the counters, and raise an alarm if a kernel queue
        overran.
        """
        self._counters["ipfix_left_out"] += sum(exporter.tick() for exporter in self._exporters)
        flows = self._destroy_events.take_lost() if self._destroy_events else 0
        packets = sum(group.take_lost() for group in self._groups.values())
        for kind, counter, lost in (
            ("flows", "left_out", flows),
            ("packets", "packets_left_out", packets),
        ):
            if lost:
                self._counters[counter] += lost
                self._raise_alarm(
                    services.ACCOUNTING_OVERRUN(what=kind, counter=f"accounting_{counter}")
                )
                if kind in self._files:
                    self._files[kind].left_out(lost, "queue")

    def _reconcile(self, own: Instance) -> Iterator[Condition]:
        """Restore the state that others may have changed, and yield a condition for each failure.

        This covers the caches, the BPF objects, the instance lock, the sysctls and the NFLOG
        groups.
        """
        _interface_name.cache_clear()
        self._interfaces.clear_cache()
        with suppress(HafwError, OSError):
            self._open_gate()
            self._reopen_fast_flows()
        with suppress(StateError, OSError):
            if not own.in_place():
                own.renew()
        try:
            sysctl.apply(contract.SYSCTLS if self._destroy_events else ())
        except KernelError as error:
            yield services.ACCOUNTING_SYSCTL_FAILED(error=str(error))
        for number in sorted(set(self._config.log_groups) - set(self._groups)):
            try:
                self._groups[number] = NflogSocket(number)
            except OSError as error:
                yield services.NFLOG_GROUP_FAILED(log_group=number, error=str(error.strerror))


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Start hafw-acctd for a node: open its sockets, lower its priority, drop root, and run."""
    paths = NodePaths(name)
    with claim_instance(paths, contract.DAEMON) as own:
        try:
            acctd = Acctd(config, paths)
        except OSError as error:
            raise KernelError(error.errno or 0, "a socket", "conntrack's events") from None
        os.nice(NICE)
        # A session leader may have its own scheduler autogroup, with a separate nice value:
        # sched(7).
        with suppress(OSError):
            if os.getsid(0) == os.getpid():
                Path("/proc/self/autogroup").write_text(str(NICE))
        user = user_of(contract.DAEMON)
        start_helper(contract.DAEMON, user)
        drop_privileges(user, [Capability.NET_ADMIN])  # For conntrack, NFLOG and its sysctls.
        acctd.run(own)


if __name__ == "__main__":
    daemon_main("hafw-acctd", "Writes records of flows and packets. Started by hafwd.", _run)

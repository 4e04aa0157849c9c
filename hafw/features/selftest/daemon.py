"""The main loop of hafw-probed, which runs the data-path self-test. Shell.

The daemon starts as root and then keeps only `CAP_NET_RAW`. Its root helper reads the gate and
writes the reports for hafwd. `hafw.features.selftest.core` and `hafw.features.selftest.reach` make
all decisions.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from secrets import randbelow, token_bytes
from typing import assert_never

import msgspec

from cluster.gate.deadlines import GateReader
from hafw.base.conditions.model import NOTE, sentences
from hafw.base.crypto.cipher import cipher_factory
from hafw.base.crypto.keyring import read_key
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import Capability, drop_privileges, user_of
from hafw.base.process.root_helper import AsRoot, start_helper
from hafw.base.process.signals import wake_on_signals
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.features.selftest.contract import (
    BACKUP_BIT,
    DAEMON,
    ProbedReport,
    ReachReport,
    probed_config_id,
    read_reach,
    write_reach,
)
from hafw.features.selftest.core import (
    AdmitTickets,
    Effect,
    EffectFailed,
    Event,
    HostRead,
    MessageReceived,
    Port,
    SelfTest,
    SendDatagram,
    SendMessage,
    SendProbe,
    TermsRead,
)
from hafw.features.selftest.frames import FrameSockets
from hafw.features.selftest.hosts import SegmentHosts
from hafw.features.selftest.ports import SolicitHosts
from hafw.features.selftest.reach import (
    ReachEffect,
    ReachEvent,
    ReachMessageReceived,
    ReachTest,
    SendReachMessage,
)
from hafw.features.selftest.sockets import ProbeSockets
from hafw.features.selftest.wire import TICKET, EncryptingCodec, MessageCodec, ReachMessage, Sent
from hafw.kernel.counters import conntrack_size
from hafw.kernel.device_list import has_carrier, mac_of, mtu_of, read_link
from hafw.kernel.neighbours.budget import ArpBudget

TICK_S = 1.0
CONNTRACK_FULL_SHARE = 0.95
RECENT_MAX = 64
"""The messages that are remembered, to recognize their copies from other links."""


def _draw_ticket() -> int:
    """Return an unpredictable ticket."""
    return 1 + randbelow(BACKUP_BIT - 1)


def _make_codec(cluster: ClusterConfig, node: str, key: bytes) -> MessageCodec:
    """Return the codec for messages, which encrypts them if they cross a segment."""
    if not cluster.segment_links:
        return MessageCodec(key, cluster_id=cluster.cluster_id, node=node)
    return EncryptingCodec(
        key,
        cluster_id=cluster.cluster_id,
        node=node,
        make_cipher=cipher_factory(),
        draw_bytes=token_bytes,
    )


class Probed:
    """The hafw-probed daemon. The constructor raises OSError and StateError."""

    def __init__(self, cluster: ClusterConfig, paths: NodePaths) -> None:
        self._cluster = cluster
        self._paths = paths
        node = paths.node
        self._log = configure_logs(DAEMON, node)
        key = read_key(paths.lease_key)
        self._codec = _make_codec(cluster, node, key)
        budget = ArpBudget(node)
        self._hosts = SegmentHosts(cluster, node, budget)
        self._sockets = ProbeSockets(cluster, node)
        self._reach_report = read_reach(paths)
        self._reach = ReachTest(
            cluster, node, _draw_ticket, self._hosts.draw, self._reach_report, budget.take
        )
        self._core = SelfTest(
            cluster,
            node,
            _draw_ticket,
            self._hosts.draw,
            self._reach.may_prune_probes,
            budget.take,
        )
        self._frames = FrameSockets(cluster.self_test.probe_port)
        self._report = ProbedReport(os.getpid(), probed_config_id(cluster))
        self._veths: dict[str, bool] = {}
        self._refused = 0
        self._recent: deque[bytes] = deque(maxlen=RECENT_MAX)
        self._unsent: list[tuple[str, bytes]] = []
        """The peer and the datagram of each message of this turn."""
        self._tick_at = 0.0
        self._logged: tuple[list[str], list[str]] = [], []
        # Mapping the gate's BPF map requires write access, so only the root helper does it.
        self._gate: GateReader | None = None
        self._read_terms = AsRoot(self._gate_terms)
        self._store_report = AsRoot(self._write_report)
        self._store_reach = AsRoot(self._write_reach)
        self._stopping = False

    def run(self, own: Instance) -> None:
        """Run the self-test until SIGTERM or SIGINT."""
        signals = wake_on_signals(self._stop, signal.SIGTERM, signal.SIGINT)
        while not self._stopping:
            self._turn(own)
            wait_s = self._deadline() - time.monotonic()
            select.select([signals, self._sockets.messages.fileno()], [], [], max(0.0, wait_s))

    def _deadline(self) -> float:
        """Return when the next turn is due, unless a message arrives before."""
        return min(self._tick_at, self._core.deadline(), self._reach.deadline())

    def _turn(self, own: Instance) -> None:
        """Handle the waiting input and the timers that are due, and report the results."""
        if ticks := time.monotonic() >= self._tick_at:
            self._read_host(own)
        self._receive(reopen_gate=ticks)
        self._carry_out(self._core.tick(now=time.monotonic()))
        self._carry_out_reach(self._reach.tick(now=time.monotonic()))
        # Messages that leave together wake the peer once, and their rounds stay in step.
        for peer, datagram in self._unsent:
            self._sockets.send_message(peer, datagram)
        self._unsent.clear()
        if ticks:  # The next tick shares its wake-up with the next rounds.
            self._tick_at = min(time.monotonic() + TICK_S, self._core.next_step_at())
        self._publish_reach()
        verdict = (self._core.unfit(), self._core.dead_segments())
        if ticks or verdict != (self._report.unfit, self._report.dead_segments):
            self._sockets.close_idle_tap()
            self._publish()
        if not self._reach.needs_tap():
            self._frames.close_tap()

    def _stop(self, *_: object) -> None:
        """Handle a termination signal by asking the main loop to stop."""
        self._stopping = True

    def _receive(self, *, reopen_gate: bool) -> None:
        """Pass all waiting input to the core.

        Messages are read first and handled last. Whatever arrived before a question is then known
        when it is answered, however long this process did not run.

        Reading the gate wakes the root helper. A copy of a message or a `Sent` does not need it,
        because a round whose term has changed is still abandoned before its outcome is judged.
        """
        datagrams = self._sockets.read_messages()
        for event in self._sockets.read_packets():
            self._submit(event)
        for answer in self._hosts.read_answers():
            self._submit(answer)
        if self._sockets.tap_has_overflowed():
            self._submit(EffectFailed())
        for frame in self._frames.read():
            self._submit_reach(frame)
        if self._frames.has_missed_frames():
            self._submit_reach(EffectFailed())
        needs_terms = time.monotonic() >= self._deadline()
        messages = []
        for datagram in datagrams:
            if decoded := self._codec.decode(datagram):
                peer, message = decoded
                messages.append((peer, message))
                if datagram not in self._recent and not isinstance(message, Sent):
                    self._recent.append(datagram)
                    needs_terms = True
            elif len(datagram) != TICKET.size:  # Without the ruleset, own tickets come back.
                self._refused += 1
        if needs_terms:
            self._update_terms(reopen_gate=reopen_gate)
        for peer, message in messages:
            if isinstance(message, ReachMessage):
                self._submit_reach(ReachMessageReceived(peer, message))
            else:
                self._submit(MessageReceived(peer, message))

    def _update_terms(self, *, reopen_gate: bool) -> None:
        """Tell both cores which groups are ACTIVE here, and in which terms."""
        with suppress(OSError):  # The root helper has ended, and the daemon is stopping.
            encoded = self._read_terms(reopen_gate)
            terms = TermsRead(msgspec.json.decode(encoded, type=dict[str, int]))
            self._submit(terms)
            self._submit_reach(terms)

    def _submit(self, event: Event) -> None:
        """Pass an event to the core, and carry out its effects."""
        if effects := self._core.handle(event, now=time.monotonic()):
            self._carry_out(effects)

    def _carry_out(self, effects: list[Effect]) -> None:
        """Update the socket filters, and then send what the core asks for."""
        try:
            self._sockets.watch(self._core.expected_tickets(), self._core.tapped_tickets())
        except OSError as error:
            # Without the filters, a probe that has arrived would be reported as lost.
            raise KernelError(error.errno or 0, "setting a socket filter", "probes") from None
        failed = set()
        for effect in effects:
            match effect:
                case AdmitTickets(tickets):
                    if not all(map(self._sockets.admit, tickets)):
                        failed.add(tickets[0])
                case SendMessage(peer, message):
                    if message.ticket not in failed:
                        self._unsent.append((peer, self._codec.encode(peer, message)))
                case SendProbe():
                    if not self._sockets.send_probe(effect):
                        failed.add(effect.ticket)
                case SendDatagram():
                    self._sockets.send_datagram(effect)
                case SolicitHosts():
                    self._solicit(effect)
                case _:
                    assert_never(effect)
        for ticket in failed:
            self._submit(EffectFailed(ticket))

    def _submit_reach(self, event: ReachEvent) -> None:
        """Pass an event to the test of VIPs and foreign MACs, and carry out its effects."""
        self._carry_out_reach(self._reach.handle(event, now=time.monotonic()))

    def _carry_out_reach(self, effects: list[ReachEffect]) -> None:
        """Listen for frames, and then send. A round ends if this node cannot do its part."""
        if not effects:
            return
        if not self._frames.listen(self._reach.extra_macs()):
            self._submit_reach(EffectFailed())
            return
        failed = set[int]()
        for effect in effects:
            if not isinstance(effect, SendReachMessage):
                if not self._frames.send(effect):
                    failed.add(effect.ticket)
            elif effect.message.ticket not in failed:
                datagram = self._codec.encode(effect.peer, effect.message)
                self._unsent.append((effect.peer, datagram))
        for ticket in failed:
            self._submit_reach(EffectFailed(ticket))

    def _solicit(self, effect: SolicitHosts) -> None:
        """Ask hosts, and tell the peers. A node that cannot listen must not collect evidence."""
        if self._hosts.solicit(effect):
            for peer in effect.peers:
                self._unsent.append((peer, self._codec.encode(peer, effect.message)))

    def _is_veth(self, device: str) -> bool:
        """Return True if an interface is a veth. Each interface is read once."""
        if device not in self._veths:
            with suppress(OSError):
                if link := read_link(device):
                    self._veths[device] = link.kind == "veth"
        return self._veths.get(device, False)

    def _read_host(self, own: Instance) -> None:
        """Read the interfaces and the conntrack table's size, and restore the lock."""
        segments = self._cluster.nodes[self._paths.node].segments
        usable = self._sockets.receive_on([port.device for port in segments.values()])
        ports = {
            segment: Port(mac, mtu_of(port.device), self._is_veth(port.device))
            for segment, port in segments.items()
            if port.device in usable and has_carrier(port.device) and (mac := mac_of(port.device))
        }
        # Without its rules, this node would drop returning probes and report them as lost.
        if not self._sockets.admit(_draw_ticket()):
            ports = {}
        entries = conntrack_size("count") or 0
        limit = conntrack_size("max") or 0
        self._submit(HostRead(ports, 0 < CONNTRACK_FULL_SHARE * limit <= entries))
        self._submit_reach(HostRead(ports))
        with suppress(StateError, OSError):
            if not own.in_place():
                own.renew()
                self._store_reach(self._reach_report)  # It may have been deleted with the lock.

    def _publish(self) -> None:
        """Write the report for hafwd, and log a change of its failures."""
        core = self._core
        report = self._report
        now = time.monotonic()
        report.conditions = core.conditions(now=now) + self._reach.notes()
        report.unfit = core.unfit()
        report.at = now
        report.dead_segments = core.dead_segments()
        more = {"paths_failing": core.failing_paths(), "messages_refused": self._refused}
        report.counters = {**core.counters, **more}
        failures = sentences(
            condition for condition in report.conditions if condition.severity is not NOTE
        )
        if (state := (failures, sorted(report.unfit))) != self._logged:
            self._log.warning("self_test_changed", failures=failures, resigned=state[1])
            self._logged = state
        with suppress(StateError, OSError):
            self._store_report(report)

    def _publish_reach(self) -> None:
        """Write the results for VIPs and foreign MACs if they have changed."""
        report = self._reach.report()
        if report != self._reach_report:
            with suppress(StateError, OSError):
                self._store_reach(report)
                self._reach_report = report

    # ---- in the root helper --------------------------------------------------------------------

    def _gate_terms(self, reopen: bool) -> bytes:
        """Return the term of each group whose gate is open, as JSON."""
        if reopen:
            with suppress(HafwError, OSError):
                self._reopen_gate()
        gate = self._gate
        groups = self._cluster.groups.items()
        terms = {name: gate.term(group.index) for name, group in groups} if gate else {}
        return msgspec.json.encode({name: term for name, term in terms.items() if term})

    def _reopen_gate(self) -> None:
        """Open the gate's map again, because it may have been replaced."""
        old = self._gate
        self._gate = GateReader.open(self._paths)
        if old is not None:
            old.close()

    def _write_report(self, report: ProbedReport) -> None:
        """Write the status report that hafwd reads."""
        report.write(self._paths)

    def _write_reach(self, report: ReachReport) -> None:
        """Write the results that hafwd and the next hafw-probed read."""
        write_reach(self._paths, report)


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Start hafw-probed for a node: open its sockets, drop root, and run."""
    paths = NodePaths(name)
    with claim_instance(paths, DAEMON) as own:
        try:
            probed = Probed(config, paths)
        except OSError as error:
            ports = f"UDP ports {config.self_test.port} and {config.self_test.probe_port}"
            raise KernelError(error.errno or 0, "opening sockets", ports) from None
        user = user_of(DAEMON)
        start_helper(DAEMON, user)
        drop_privileges(user, [Capability.NET_RAW])
        probed.run(own)


if __name__ == "__main__":
    daemon_main("hafw-probed", "Tests the data path with probes. Started by hafwd.", _run)

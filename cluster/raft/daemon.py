"""hafw-raftd: replicate members, orders, the chosen revision and the move history. Shell.

One thread waits for the links, the local socket or pysyncobj's next deadline, passes on what
arrived, and ticks. Leases and forwarding do not depend on this daemon. hafwd restarts it with a
back-off.

It starts as root, to read its key and create its socket in a directory of root's. It then becomes
its own user (`hafw.base.process.privileges`), without groups or capabilities. From then on it uses
relative paths in its state directory, because it may not traverse the parent directories.
"""

from __future__ import annotations

import errno
import logging
import os
import pwd
import select
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_never

import msgspec

from cluster.raft.journal import DISK_ERRORS, disk_still_fails
from cluster.raft.log import ProposalOutcome, RaftFacts, RaftLog
from cluster.raft.network import LinkPlan, RaftTransport
from cluster.raft.reports import Reports
from cluster.raft.state import (
    ClusterMember,
    Command,
    Configure,
    FoundingVoters,
    GroupSettings,
    RecordMove,
    State,
    decode_command,
    digest,
    encode,
)
from cluster.raft.wire import RaftCodec
from cluster.refusals import RAFTD_REFUSALS, RefusalLogLimiter
from hafw.base.conditions import raftd
from hafw.base.conditions.model import sentences
from hafw.base.crypto.keyring import read_key
from hafw.base.errors import StateError
from hafw.base.ipc.local_socket import bind_local
from hafw.base.ipc.messages import (
    PACKET_BYTES_MAX,
    REPORT_BYTES_MAX,
    ProposeReply,
    ProposeRequest,
    RaftMessage,
    RaftPeer,
    RaftStatus,
    RaftStatusRequest,
    ReportsReply,
    ReportsRequest,
    decode_raft,
    encode_raft,
)
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.base.process.signals import wake_on_signals
from hafw.config.daemon_main import daemon_main
from hafw.config.key_mismatch import key_conditions
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig

if TYPE_CHECKING:
    import structlog

CONNECTIONS_MAX = 16
REQUEST_TIMEOUT_S = 2.0
REPLY_TIMEOUT_S = 5.0
PROBE_S = 5.0


def user() -> pwd.struct_passwd:
    """Return the passwd entry of the user that hafw-raftd runs as. Raises StateError."""
    name, uid, gid = user_of("raftd")
    return pwd.struct_passwd((name, "x", uid, gid, "", "/nonexistent", "/usr/sbin/nologin"))


def enter_state_directory(folder: Path) -> None:
    """Create the state directory, give it and its files to the daemon's user, and chdir to it.

    Only regular files change owner, because a symlink could point anywhere. Raises StateError.
    """
    who = user()
    try:
        folder.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        os.chdir(folder)
        if os.geteuid() != 0:
            return  # The daemon stays the ordinary user who started it.
        os.chown(".", who.pw_uid, who.pw_gid)
        Path().chmod(0o700)
        for entry in os.scandir("."):
            if entry.is_file(follow_symlinks=False):
                os.chown(entry.name, who.pw_uid, who.pw_gid, follow_symlinks=False)
    except OSError as error:
        if error.errno == errno.EROFS and folder.is_dir():
            return  # Opening the journal fails next, and the daemon then only carries reports.
        raise StateError(f"cannot use {folder}: {error.strerror}") from None


def become_unprivileged() -> int:
    """Drop root and return the new user id. Raises StateError rather than continue as root."""
    drop_privileges(user_of("raftd"))
    return os.getuid()


PERIODIC_S = 1.0
PERIODIC_EARLY_S = 0.25
"""How much earlier the periodic work runs if the loop is awake anyway."""
GATHER_S = 0.002
"""The pause after a peer's datagram, so that those that follow closely are read with it."""
LEADERLESS_ALARM_S = 3.0
DIFFERS_ALARM_S = 5.0


def plan_links(config: ClusterConfig, node_name: str) -> list[LinkPlan]:
    """Return the node's links, each with the addresses of the peers on it."""
    others = {name: node for name, node in config.nodes.items() if name != node_name}
    return [
        LinkPlan(
            name,
            link.device,
            str(link.address.ip),
            {o.id: str(o.links[name].address.ip) for o in others.values() if name in o.links},
            on_segment=name in config.segment_links,
        )
        for name, link in config.nodes[node_name].links.items()
    ]


def configure_command(config: ClusterConfig) -> Configure:
    """Build the Raft command that records cluster.yaml's members, groups and founders."""
    members = [
        ClusterMember(
            name,
            node.id,
            node.role,
            {link: str(port.address.ip) for link, port in sorted(node.links.items())},
        )
        for name, node in config.nodes.items()
    ]
    groups = [_group_settings(name, group) for name, group in config.groups.items()]
    voters = config.voters
    return Configure(
        tuple(sorted(members, key=lambda m: m.id)),
        tuple(sorted(groups, key=lambda g: g.index)),
        FoundingVoters(voters.id, voters.members, voters.hash),
    )


def _group_settings(name: str, group: GroupConfig) -> GroupSettings:
    """Return what Raft stores about a group of cluster.yaml."""
    order = tuple(group.order)
    after_s = group.preempt_after_s
    if after_s is None:
        return GroupSettings(name, group.index, order)
    return GroupSettings(name, group.index, order, True, after_s, file_preempt_after_s=after_s)


class Raftd:
    """The main loop of hafw-raftd, which connects the Raft log to the network and local
    clients.
    """

    def __init__(
        self, config: ClusterConfig, name: str, log: structlog.stdlib.BoundLogger
    ) -> None:
        """Read the key and open the sockets as root, then drop privileges. Raises HafwError."""
        paths = NodePaths(name)
        node = config.nodes[name]
        self._config = config
        self._log = log
        self._node_id = node.id
        self._counters: Counter[str] = Counter()
        self._refusals = RefusalLogLimiter(RAFTD_REFUSALS)
        self._reports = Reports()
        self._configured = configure_command(config)
        wire = RaftCodec(read_key(paths.raft_key), cluster_id=config.cluster_id, node_id=node.id)
        links = plan_links(config, name)
        try:
            self._net = RaftTransport(
                wire,
                links,
                node_id=node.id,
                port=config.raft.port,
                counters=self._counters,
                on_message=self._on_message,
                on_report=self._on_report,
                on_restarted=lambda peer: self._reports.restarted(peer, now=time.monotonic()),
                on_connected=lambda peer, is_connected: self._raft.connected(peer, is_connected),
                before_send=lambda: self._raft.sync(),
                on_refused=self._on_refused,
            )
            self._local = LocalServer(paths.raftd_socket, self._counters)
        except OSError as error:
            raise StateError(f"cannot open the sockets of {name}: {error.strerror}") from None
        enter_state_directory(paths.raft_folder)
        self._uid = become_unprivileged()
        self._bridge_logs()
        self._raft: RaftLog | SuspendedLog
        try:
            self._raft = RaftLog(
                node.id,
                [member.id for member in config.nodes.values()],
                Path(),
                paths.raft_folder,
                send=lambda recipient, message: self._net.send(
                    recipient, message, time.monotonic()
                ),
                tell=log.info,
                counters=self._counters,
            )
        except OSError as error:
            self._suspend(error)
        self._leader_at = self._agreed_at = time.monotonic()
        self._leader_id = 0
        self._stopping = False

    def _bridge_logs(self) -> None:
        """Forward pysyncobj's warnings to this daemon's log."""
        log = self._log

        class Bridge(logging.Handler):
            """A logging handler that writes pysyncobj's records to the structured log."""

            def emit(self, record: logging.LogRecord) -> None:
                log.warning("pysyncobj_said", text=record.getMessage())

        logging.getLogger("pysyncobj").addHandler(Bridge(logging.WARNING))

    # ---- the loop -----------------------------------------------------------------------------

    def run(self) -> None:
        """Run until SIGTERM or SIGINT. Raises StateError if the daemon needs a restart."""
        wake_in = wake_on_signals(self._on_signal, signal.SIGTERM, signal.SIGINT)
        self._log.info("raftd_started", uid=self._uid, entries=self._raft.facts().entries)
        try:
            while not self._stopping:
                try:
                    self._serve(wake_in)
                except OSError as error:
                    self._suspend(error)
        finally:
            self._net.close()
            self._local.close()
        self._log.info("raftd_stopped")

    def _serve(self, wake_in: int) -> None:
        """Serve peers and local clients until a signal, then close the log. Raises OSError."""
        periodic_at = 0.0
        while not self._stopping:
            due_at = min(periodic_at, self._net.deadline())
            wait_s = min(self._raft.wait_s(), max(0.0, due_at - time.monotonic()))
            local = self._local.sockets()
            readers: list[Any] = [wake_in, *local, *self._net.sockets()]
            ready, _, _ = select.select(readers, [], [], wait_s)
            if any(source not in local for source in ready):
                time.sleep(GATHER_S)
            now = time.monotonic()
            is_periodic = now >= periodic_at - PERIODIC_EARLY_S
            self._net.receive_from(now)
            self._net.keep_alive(now)
            if is_periodic or any(client in ready for client in local):
                for connection, message in self._local.receive(now):
                    self._answer(connection, message)
            if is_periodic:
                periodic_at = now + PERIODIC_S
                self._run_periodic(now)
            self._raft.tick()
        self._raft.close()

    def _suspend(self, error: OSError) -> None:
        """Leave Raft after an error of the disk. Raises StateError if a restart may cure it."""
        if error.errno not in DISK_ERRORS:
            raise StateError(f"hafw-raftd cannot write its journal: {error.strerror}") from None
        self._log.error("raft_suspended", error=error.strerror)
        self._raft = SuspendedLog(Path(), str(error.strerror))

    def _on_signal(self, _number: int, _frame: object) -> None:
        """Ask the main loop to stop."""
        self._stopping = True

    def _on_message(self, sender: int, message: dict[str, Any]) -> None:
        """Pass a peer's Raft message to the Raft log."""
        self._raft.on_message(sender, message)

    def _on_report(self, sender: int, report: bytes) -> None:
        """Store a peer's status report, unless it is too long."""
        if len(report) > REPORT_BYTES_MAX:
            self._counters["reports_too_long"] += 1
            return
        self._counters["reports_heard"] += 1
        self._reports.heard(sender, report, now=time.monotonic())

    def _send_reports(self, now: float) -> None:
        """Send this node's status report to the peers for which it is due."""
        for peer, report in self._reports.due(self._net.connected(), now=now):
            self._net.send_report(peer, report, now)

    def _on_refused(self, link: str, named: int) -> None:
        """Log a rejected datagram, with rate limiting. `named` is its unverified sender id."""
        for reason, count in self._refusals.due_for_log(self._counters, time.monotonic_ns()):
            self._log.warning(
                "datagram_refused", reason=reason, count=count, path=link, named=named
            )

    def _run_periodic(self, now: float) -> None:
        """Once a second: send reports, log leader changes and, as leader, propose cluster.yaml."""
        self._send_reports(now)
        facts = self._raft.facts()
        if facts.leader_id:
            self._leader_at = now
        if facts.leader_id != self._leader_id:
            self._leader_id = facts.leader_id
            self._log.info(
                "raft_leader_changed",
                leader=self._config.node_name(facts.leader_id),
                term=facts.term,
            )
        # Nothing can be committed without a leader, so that time does not count for the alarm.
        if self._agrees() or not facts.leader_id:
            self._agreed_at = now
        elif facts.role == "leader" and facts.quorum:
            self._raft.propose(self._configured, self._configured_done)

    def _configured_done(self, outcome: ProposalOutcome) -> None:
        """Log the outcome of proposing this node's cluster.yaml."""
        self._log.info("configuration_proposed", ok=outcome.ok, reason=outcome.reason)

    def _agrees(self) -> bool:
        """Return True if the replicated state matches this node's cluster.yaml."""
        state = self._raft.state
        return (
            {(m.name, m.id, m.role, tuple(sorted(m.addresses.items()))) for m in state.members}
            == {
                (m.name, m.id, m.role, tuple(sorted(m.addresses.items())))
                for m in self._configured.members
            }
            and [(g.name, g.index, g.order, g.file_preempt_after_s) for g in state.groups]
            == [
                (g.name, g.index, g.order, g.file_preempt_after_s) for g in self._configured.groups
            ]
            and state.voters == self._configured.voters
        )

    # ---- the local socket ---------------------------------------------------------------------

    def _answer(self, connection: Connection, message: RaftMessage) -> None:
        """Handle a local client's request: status, a proposal, or an exchange of reports."""
        match message:
            case RaftStatusRequest():
                connection.answer(self._status(time.monotonic()))
            case ProposeRequest(data):
                try:
                    command = decode_command(data)
                except ValueError as error:
                    connection.answer(ProposeReply(False, str(error)))
                    return
                self._raft.propose(command, lambda o: self._proposed(connection, command, o))
            case ReportsRequest(report, change, have):
                now = time.monotonic()
                if report:
                    self._reports.post(report, change, now=now)
                    self._send_reports(now)
                connection.answer(ReportsReply(self._reports.known(have, now=now)))
            case ProposeReply() | RaftStatus() | ReportsReply():
                self._counters["local_unexpected"] += 1
                connection.close()
            case _:
                assert_never(message)

    def _proposed(
        self, connection: Connection, command: Command, outcome: ProposalOutcome
    ) -> None:
        """Send the outcome of a proposal to the client, and log a refusal."""
        # Every node reports a move, so refusals of all but the first report are normal.
        if outcome.known and not outcome.ok and not isinstance(command, RecordMove):
            name = type(command).__name__
            self._log.warning("command_refused", command=name, reason=outcome.reason)
        connection.answer(ProposeReply(outcome.ok, outcome.reason, outcome.known, outcome.again))

    def _status(self, now: float) -> RaftStatus:
        """Build the reply to a status request, including the alarms."""
        facts = self._raft.facts()
        state = self._raft.state
        peers = self._net.facts(now)
        name = self._config.node_name
        alarms = []
        if self._raft.amnesia:
            alarms.append(raftd.RECOVERING(reason=self._raft.amnesia))
        if self._raft.removed():
            directory = NodePaths(name(self._node_id)).raft_folder
            alarms.append(raftd.JOURNAL_REMOVED(directory=str(directory), pid=os.getpid()))
        if isinstance(self._raft, SuspendedLog):
            alarms.append(raftd.JOURNAL_UNWRITABLE(error=self._raft.error))
        elif not facts.leader_id and now - self._leader_at > LEADERLESS_ALARM_S:
            alarms.append(raftd.NO_LEADER(age_s=now - self._leader_at))
        alarms += [raftd.DUPLICATE_PEER(peer=name(peer.id)) for peer in peers if peer.twin]
        alarms += key_conditions(
            self._config,
            self._node_id,
            "raftd",
            refused=[peer.id for peer in peers if peer.other_key],
            heard=any(peer.connected for peer in peers),
        )
        if facts.leader_id and now - self._agreed_at > DIFFERS_ALARM_S:
            alarms.append(raftd.CONFIG_DIFFERS(peer=name(facts.leader_id)))
        return RaftStatus(
            node_id=self._node_id,
            pid=os.getpid(),
            uid=self._uid,
            role=facts.role,
            leader_id=facts.leader_id,
            term=facts.term,
            commit=facts.commit,
            applied=facts.applied,
            entries=facts.entries,
            quorum=facts.quorum,
            read_only=not facts.leader_id,
            recovering=self._raft.amnesia,
            peers=[
                RaftPeer(p.id, p.connected, None if p.age_s is None else p.age_s * 1e3)
                for p in peers
            ],
            state=encode(state),
            digest=digest(state),
            counters={name: count for name, count in sorted(self._counters.items()) if count},
            alarms=sentences(alarms),
            conditions=alarms,
        )


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Take the instance lock and run the daemon. Raises StateError."""
    # The lock is never released explicitly, because the process can no longer remove root's pid
    # file. The lock is what counts, and it ends with the process.
    claim_instance(NodePaths(name), "raftd")
    Raftd(config, name, configure_logs("raftd", name)).run()


def main() -> None:
    """Run ``hafw-raftd --node NAME --config FILE`` in the node's namespace."""
    daemon_main("hafw-raftd", "Raft of one node. Started by hafwd.", _run)


# ---- hafw-raftd's Unix socket, which takes one request per connection ---------------------------
# The socket is bound before privileges are dropped, in a directory that only root may enter. It
# accepts `CONNECTIONS_MAX` clients at a time, and closes those that send nothing within
# `REQUEST_TIMEOUT_S`.


class Connection:
    """One local client's connection, which carries one request and one reply."""

    def __init__(self, opened: socket.socket, until: float) -> None:
        self.socket = opened
        self.until = until
        self.asked = False
        self.closed = False

    def answer(self, message: RaftMessage) -> None:
        """Send the reply and close the connection. A client that has gone away is ignored."""
        if not self.closed:
            with suppress(OSError):
                self.socket.send(encode_raft(message))
            self.close()

    def close(self) -> None:
        """Close the connection to a local client of hafw-raftd."""
        self.socket.close()
        self.closed = True


class LocalServer:
    """The listening Unix socket of hafw-raftd and its client connections."""

    def __init__(self, path: Path, counters: Counter[str]) -> None:
        self._counters = counters
        self._connections: list[Connection] = []
        self.socket = bind_local(path, socket.SOCK_SEQPACKET)
        self.socket.listen(CONNECTIONS_MAX)

    def sockets(self) -> list[socket.socket]:
        """Return the sockets to poll: the listener, and clients that have not sent a request."""
        return [self.socket, *(c.socket for c in self._connections if not c.asked)]

    def receive(self, now: float) -> list[tuple[Connection, RaftMessage]]:
        """Accept clients, close those that timed out, and return the new requests."""
        self._accept(now)
        found = []
        for connection in self._connections:
            if connection.asked or connection.closed:
                continue
            try:
                packet = connection.socket.recv(PACKET_BYTES_MAX)
            except BlockingIOError:
                if now > connection.until:
                    connection.close()
                continue
            except OSError:
                connection.close()
                continue
            try:
                found.append((connection, decode_raft(packet)))
                connection.asked = True
                connection.until = now + REPLY_TIMEOUT_S
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                if packet:
                    self._counters["local_malformed"] += 1
                connection.close()
        for connection in self._connections:
            if now > connection.until:
                connection.close()
        self._connections = [c for c in self._connections if not c.closed]
        return found

    def _accept(self, now: float) -> None:
        """Accept all waiting clients, and close those beyond `CONNECTIONS_MAX`."""
        while True:
            try:
                opened, _ = self.socket.accept()
            except BlockingIOError:
                return
            except OSError:
                self._counters["local_accept_errors"] += 1
                return
            opened.setblocking(False)
            if len(self._connections) >= CONNECTIONS_MAX:
                self._counters["local_busy"] += 1
                opened.close()
                continue
            self._connections.append(Connection(opened, now + REQUEST_TIMEOUT_S))

    def close(self) -> None:
        """Close hafw-raftd's local listening socket and its connections."""
        for connection in self._connections:
            connection.close()
        self.socket.close()


# ---- What takes the place of the Raft log while the disk is full, read-only or failing ----------
# hafw-raftd also carries the nodes' reports, and the report of a full disk must reach the peers.


class SuspendedLog:
    """A member that neither votes nor acknowledges, so that Raft treats it like a crashed one.

    Its state is empty, because hafwd must not move groups by orders that may be outdated.
    """

    state = State()
    amnesia = ""

    def __init__(self, folder: Path, error: str) -> None:
        self.error = error
        self._folder = folder
        self._probe_at = time.monotonic() + PROBE_S

    def tick(self) -> None:
        """Test the disk if that is due. Raises StateError once the disk works.

        A failed write leaves pysyncobj in an unknown state, so only a new process rejoins Raft.
        """
        if self.wait_s() > 0:
            return
        if not disk_still_fails(self._folder):
            raise StateError("hafw-raftd restarts to open its journal again")
        self._probe_at = time.monotonic() + PROBE_S

    def wait_s(self) -> float:
        """Return the seconds until the next test of the disk."""
        return max(0.0, self._probe_at - time.monotonic())

    def propose(self, _command: Command, done: Callable[[ProposalOutcome], None]) -> None:
        """Refuse a command."""
        reason = f"this node cannot write its Raft journal ({self.error}): use another node"
        done(ProposalOutcome(False, reason))

    def facts(self) -> RaftFacts:
        """Return the status of a follower that knows no leader."""
        return RaftFacts(
            "follower", leader_id=0, term=0, commit=0, applied=0, entries=0, quorum=False
        )

    def removed(self) -> bool:
        """Return False, because no journal is in use."""
        return False

    def on_message(self, sender: int, message: dict[str, Any]) -> None:
        """Drop a peer's Raft message."""

    def connected(self, member: int, is_there: bool) -> None:
        """Ignore that a member has become reachable or unreachable."""

    def sync(self) -> None:
        """Do nothing, because nothing has been written."""

    def close(self) -> None:
        """Leave the journal as the failed write has left it."""


if __name__ == "__main__":
    main()

"""The snapshot server, which sends all flows of a group over ZeroMQ with CURVE.

::

    client (follower)                                  server (the holder)
      SnapshotRequest(group, buckets) ---------->
      <--------------------- SnapshotHead(position, epoch)     or SnapshotRefused(reason)
      <--------------------- SnapshotChunk(index, deltas) ...  at most `CHUNKS_IN_FLIGHT`
      SnapshotCredit(applied) ------------------->
      <--------------------- SnapshotEnd(chunks, position)
      SnapshotCredit(applied, done) ------------->

The head has the stream position at the start of the dump. Later changes arrive as live deltas,
which take precedence over the snapshot. A repair (`sync.flows.digests`) requests only some
buckets. A node serves a group only while it holds it and has published all its flows under its own
epoch. The exceptions are a rescue (`sync.groups.rescue`) and a merge (`sync.groups.merger`), which
copy the table of a follower.

The server dumps its kernel and combines each entry with its registry record. It omits entries that
the registry does not know (not published yet) or knows as another incarnation. Established
connections and streams are sent first. Expected flows are sent after all others, so that their
masters exist, and the expectations come last. Children beyond `CHILDREN_LATE_MAX` are sent in dump
order, and may remain without a master.

If the connection breaks, the client resumes its request at the first missing chunk, over another
link. The server keeps a request and its unacknowledged chunks for `JOB_SILENT_S`.

Both CURVE secrets derive from the cluster's sync keys (`sync.snapshots.curve`), and the ZAP
handler accepts only the derived clients. So exactly the holders of a sync key can read the flows.
They can also delete flows, because hafwctl uses the same socket (`sync.snapshots.table_server`).
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Collection

import msgspec
import zmq

from hafw.base.conditions import Condition, syncd
from hafw.base.crypto.keyring import Keyring
from hafw.base.flow import FlowEntry
from hafw.kernel.device_list import vrf_of_address
from sync.conntrack.dumper import Dumper
from sync.conntrack.replies import parse_dump
from sync.flows.registry import FlowRegistry
from sync.snapshots.curve import client_keys, curve_keys
from sync.snapshots.messages import (
    ASK_BYTES_MAX,
    CHUNKS_IN_FLIGHT,
    HANDSHAKE_MS,
    RescueKind,
    SnapshotChunk,
    SnapshotCredit,
    SnapshotEnd,
    SnapshotHead,
    SnapshotRefused,
    SnapshotReply,
    SnapshotRequest,
    TableAnswer,
    decode_ask,
    encode_snapshot,
    join_entry,
    join_expectation,
)
from sync.snapshots.table_server import TableServer
from sync.wire.datagram import DATAGRAM_BYTES_MAX
from sync.wire.delta import Delta, Upsert
from sync.wire.delta_codec import encode_delta
from sync.wire.socket_options import listen_with_mss, literal, segment_bytes


class SnapshotServices(msgspec.Struct, frozen=True):
    """The callbacks that hafw-syncd provides to the snapshot server.

    `start` flushes the stream and returns (session, seq, epoch), or why the group cannot be
    served. `position` flushes the stream and returns its position. `check_again` reports that a
    repair of a group did not help, so that this node's own registry may be wrong.
    """

    start: Callable[[int], tuple[int, int, int] | str]
    dump: Callable[[int], Dumper]
    position: Callable[[], int]
    check_again: Callable[[int], None]
    plain: Callable[[bytes, int, Collection[int]], tuple[bytes, int, list[bytes]]] | None = None
    """Encodes a raw dump chunk natively, given the epoch and buckets. Returns the deltas of the
    ordinary flows, their number, and the messages of the other flows.
    """
    start_rescue: Callable[[int, RescueKind], tuple[int, int, int] | str] | None = None
    """Like `start`, for a group that this node does not hold."""
    unrecorded: Callable[[FlowEntry], Upsert | None] = lambda _: None
    """Returns the delta, if any, for a replica that the registry does not know."""
    on_offer: Callable[[int, int, int], bool] = lambda _group, _node_id, _epoch: False
    """Takes a follower's offer, and returns True until its flows are merged."""
    deletions: Callable[[], list[Delta]] = list
    """Returns the deliberate deletions, which are sent with a merge."""
    established_s: Callable[[], int] = int
    """Returns this kernel's timeout for established TCP connections."""
    dump_for_merge: Callable[[int], Dumper] | None = None
    """Like `dump`, in chunks that are small enough for Python."""


class SnapshotJob(msgspec.Struct):
    """The server's state of one snapshot that it is sending to one node."""

    identity: bytes
    """The ZeroMQ identity of the client's connection."""
    request: int
    group: int
    epoch: int
    dumper: Dumper
    buckets: frozenset[int]
    heard_at: float
    sent: int = 0
    applied: int = 0
    unacknowledged: deque[SnapshotChunk] = msgspec.field(default_factory=deque)
    """The sent chunks from `applied` on, at most `CHUNKS_IN_FLIGHT`."""
    broken: bool = False
    """True if sending failed. The job then waits for the client to resume on another
    connection.
    """
    ended: SnapshotEnd | None = None
    flows: int = 0
    children: list[Delta] = msgspec.field(default_factory=list)
    late: list[Delta] | None = None
    """The children and expectations that remain to be sent after the dump."""
    sends_unrecorded: bool = False
    """True if entries that the registry lacks, as after a restart, are sent too."""
    sends_deletions: bool = False


JOBS_MAX = 4
CHILDREN_LATE_MAX = 20_000
LATE_PER_CHUNK = 100
JOB_SILENT_S = 30.0
"""A request is dropped if its client is silent for this long."""


SILENT_GIVES_WAY_S = 3.0
"""If all slots are taken, a request whose client has been silent for this long makes room for
another node. A live client would have reconnected by then.
"""


class SnapshotServer:
    """Serves snapshots of held groups to authenticated followers, and table requests to hafwctl.

    It listens on each link address, and on the segments that replace cut links.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        ring: Keyring,
        *,
        node_id: int,
        addresses: list[str],
        port: int,
        registry: FlowRegistry,
        serving: SnapshotServices,
        tables: TableServer | None = None,
    ) -> None:
        self._tables = tables
        self._node_id = node_id
        self._registry = registry
        self._serving = serving
        self._jobs: dict[int, SnapshotJob] = {}
        """The open request of each node, which has at most one."""
        self._port = port
        self._stand_ins: set[str] = set()
        self._endpoints = {self._endpoint(address): False for address in addresses}
        self.counters: Counter[str] = Counter()
        self._zap = context.socket(zmq.ROUTER)
        self._zap.linger = 0
        self._zap.bind("inproc://zeromq.zap.01")
        self._router = context.socket(zmq.ROUTER)
        self._router.linger = 0
        self._router.sndhwm = CHUNKS_IN_FLIGHT * JOBS_MAX + 64
        self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self._router.setsockopt(zmq.MAXMSGSIZE, ASK_BYTES_MAX)
        self._router.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
        self._router.setsockopt(zmq.HEARTBEAT_IVL, 1000)
        self._router.setsockopt(zmq.HEARTBEAT_TIMEOUT, 3000)
        self._router.curve_server = True
        self._router.setsockopt(zmq.ZAP_DOMAIN, b"hafw")
        self._router.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        self._sealing: bytes | None = None
        # No probe is larger than this, so it is not known that the path carries the device's MTU.
        self._mss: int | None = segment_bytes(DATAGRAM_BYTES_MAX)
        self.use_keys(ring)

    @property
    def sockets(self) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes]]:
        """The ZeroMQ sockets that the main loop must poll."""
        return self._zap, self._router

    @property
    def has_job(self) -> bool:
        """Whether a client is being sent a snapshot or a table."""
        return bool(self._jobs) or (self._tables is not None and self._tables.has_job)

    @property
    def busy(self) -> bool:
        """Whether a chunk could be sent now."""
        return any(self._sendable(job) for job in self._jobs.values())

    def listen(self) -> list[Condition]:
        """Bind the endpoints that are still unbound, and return the errors. Call it regularly."""
        problems: list[Condition] = []
        for endpoint, bound in self._endpoints.items():
            if bound:
                continue
            try:
                self._bind(endpoint)
                self._endpoints[endpoint] = True
            except (zmq.ZMQError, OSError) as error:
                problems.append(
                    syncd.SNAPSHOT_SERVER_FAILED(what=endpoint, error=str(error.strerror))
                )
        return problems

    def _endpoint(self, address: str) -> str:
        """Return the ZeroMQ endpoint of the snapshot port on one address."""
        return f"tcp://{literal(address)}:{self._port}"

    def listen_on_segments(self, addresses: set[str]) -> None:
        """Set the segment addresses to listen on in addition to the links. Open connections
        stay.
        """
        if addresses == self._stand_ins:
            return
        for address in sorted(self._stand_ins - addresses):
            if self._endpoints.pop(self._endpoint(address)):
                self._router.unbind(self._endpoint(address))
        for address in sorted(addresses - self._stand_ins):
            self._endpoints[self._endpoint(address)] = False
        self._stand_ins = set(addresses)
        self.listen()

    def _bind(self, endpoint: str) -> None:
        """Listen on one endpoint, with the TCP segment size limit if there is one."""
        self._router.setsockopt(zmq.IPV6, "[" in endpoint)
        if self._mss is None:
            self._router.bind(endpoint)
            return
        listening = listen_with_mss(endpoint, self._mss, vrf_of_address)
        try:
            self._router.setsockopt(zmq.USE_FD, listening.fileno())
            self._router.bind(endpoint)
            listening.detach()  # libzmq now owns the descriptor.
        finally:
            self._router.setsockopt(zmq.USE_FD, -1)
            listening.close()

    def use_segments(self, segment: int | None) -> None:
        """Limit the TCP segment size of future connections, in both directions; None for no
        limit.
        """
        if segment != self._mss:
            self._mss = segment
            self._rebind()

    def _rebind(self) -> None:
        """Close and reopen all listening endpoints, so that new socket options take effect."""
        for endpoint, bound in self._endpoints.items():
            if bound:
                self._router.unbind(endpoint)
                self._endpoints[endpoint] = False
        self.listen()

    def use_keys(self, ring: Keyring) -> None:
        """Accept clients with any key of this keyring, and serve with its active key.

        Open connections stay. The endpoints are rebound, because libzmq reads the key at bind.
        """
        self._client_keys = client_keys(ring.by_id)
        if self._sealing == ring.sealing.key:
            return
        self._sealing = ring.sealing.key
        self._router.curve_secretkey = curve_keys(self._sealing, "server").secret
        self._rebind()

    def close(self) -> None:
        """Abort all running snapshots, and close the server's sockets."""
        for node_id in list(self._jobs):
            self._drop(node_id)
        if self._tables is not None:
            self._tables.close()
        self._router.close()
        self._zap.close()

    def cancel_group(self, group: int) -> None:
        """Refuse and drop the running snapshots of a group that this node no longer holds."""
        for node_id, job in [item for item in self._jobs.items() if item[1].group == group]:
            self._refuse(job.identity, job.request, "the group is no longer held here")
            self._drop(node_id)

    def on_readable(self, *, now: float) -> None:
        """Process the pending authentication requests, then the clients' requests and credits."""
        while (frames := self._receive(self._zap)) is not None:
            self._authenticate(frames)
        while (frames := self._receive(self._router)) is not None:
            if len(frames) != 2:
                self.counters["snapshot_malformed"] += 1
                continue
            identity, payload = frames
            try:
                message = decode_ask(payload)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self.counters["snapshot_malformed"] += 1
                continue
            match message:
                case SnapshotRequest(have=0):
                    self._begin(identity, message, now)
                case SnapshotRequest():
                    self._resume(identity, message, now)
                case SnapshotCredit():
                    self._on_credit(identity, message, now)
                case _ if self._tables is not None:
                    self._tables.on_ask(identity, message, now=now)

    def _on_credit(self, identity: bytes, message: SnapshotCredit, now: float) -> None:
        """Apply a client's acknowledgement to its job, and drop the job if it is done."""
        for node_id, job in self._jobs.items():
            if (job.identity, job.request) == (identity, message.request):
                self._acknowledge(job, message.applied, now)
                if message.done:
                    self._drop(node_id)
                return

    def _acknowledge(self, job: SnapshotJob, applied: int, now: float) -> None:
        """Discard a job's chunks below `applied`, and note that its client is alive."""
        job.heard_at = now
        while job.applied < applied and job.unacknowledged:
            job.unacknowledged.popleft()
            job.applied += 1

    def work(self, *, now: float) -> None:
        """Send table replies, drop silent clients, and send at most one chunk to each client."""
        if self._tables is not None:
            for identity, answer in self._tables.answers(now=now):
                self._send(identity, answer)
        for node_id, job in list(self._jobs.items()):
            if now - job.heard_at > JOB_SILENT_S:
                self.counters["snapshot_client_silent"] += 1
                self._drop(node_id)
            elif self._has_room(job):
                self._step(node_id, job)

    def _has_room(self, job: SnapshotJob) -> bool:
        """Return True if the job's connection and flow-control window allow another chunk."""
        return not (job.broken or job.ended) and len(job.unacknowledged) < CHUNKS_IN_FLIGHT

    def _sendable(self, job: SnapshotJob) -> bool:
        """Return True if the job has data ready and may send it."""
        return (job.dumper.ready or bool(job.late)) and self._has_room(job)

    def _resume(self, identity: bytes, message: SnapshotRequest, now: float) -> None:
        """Resume a job on the client's new connection, and resend its chunks from `have` on."""
        job = self._jobs.get(message.node_id)
        known = job is not None and (job.request, job.group) == (message.request, message.group)
        if job is None or not known or not job.applied <= message.have <= job.sent:
            return self._refuse(identity, message.request, "unknown or expired request")
        self.counters["snapshots_resumed"] += 1
        self._acknowledge(job, message.have, now)
        job.identity = identity
        job.broken = False
        for chunk in job.unacknowledged:
            self.counters["snapshot_chunks_again"] += 1
            self._send_to_job(job, chunk)
        if job.ended is not None:
            self._send_to_job(job, job.ended)
        return None

    def _send_to_job(self, job: SnapshotJob, message: SnapshotReply) -> None:
        """Send a message to a job's client. A failure marks the connection as broken."""
        if not job.broken:
            job.broken = not self._send(job.identity, message)

    def _begin(self, identity: bytes, message: SnapshotRequest, now: float) -> None:
        """Start a job for a new request and send its head, or refuse the request."""
        self._drop(message.node_id)
        if message.offer and self._serving.on_offer(message.group, message.node_id, message.offer):
            reason = "the offered flows are not merged yet"
            self._send(identity, SnapshotRefused(message.request, reason, wants_offer=True))
            return None
        if not self._find_slot(now):
            return self._refuse(identity, message.request, f"{JOBS_MAX} snapshots under way")
        if message.rescue and self._serving.start_rescue is not None:
            start = self._serving.start_rescue(message.group, message.rescue)
        else:
            start = self._serving.start(message.group)
        if isinstance(start, str):
            return self._refuse(identity, message.request, start)
        session, seq, epoch = start
        self.counters["rescues_served" if message.rescue else "snapshots_served"] += 1
        head = SnapshotHead(
            message.request,
            self._node_id,
            session,
            seq,
            epoch,
            self._registry.count(message.group),
            self._serving.established_s() if message.merge else 0,
        )
        if self._send(identity, head):
            if message.merge and self._serving.dump_for_merge is not None:
                dumper = self._serving.dump_for_merge(message.group)
            else:
                dumper = self._serving.dump(message.group)
            buckets = frozenset(message.buckets)
            job = SnapshotJob(
                identity, message.request, message.group, epoch, dumper, buckets, now
            )
            job.sends_unrecorded = message.rescue == "any" or message.merge
            job.sends_deletions = message.merge
            self._jobs[message.node_id] = job
        if message.buckets:
            self.counters["repairs_served"] += 1
        if message.failures:
            self._serving.check_again(message.group)
        return None

    def _find_slot(self, now: float) -> bool:
        """Return True if a job slot is free, dropping a silent client's job if necessary."""
        taken = {node: job.heard_at for node, job in self._jobs.items() if job.ended is None}
        if len(taken) < JOBS_MAX:
            return True
        quietest = min(taken, key=taken.__getitem__)
        if now - taken[quietest] < SILENT_GIVES_WAY_S:
            return False
        self.counters["snapshot_silent_gave_way"] += 1
        self._drop(quietest)
        return True

    def _step(self, node_id: int, job: SnapshotJob) -> None:
        """Send a job's next chunk: from the dump, then children and expectations, then the end."""
        chunk = job.dumper.take_any()
        if chunk is not None:
            self._send_joined(job, chunk)
        elif job.dumper.error is not None:
            self.counters["snapshot_dump_failed"] += 1
            self._refuse(job.identity, job.request, str(job.dumper.error))
            self._drop(node_id)
        elif job.dumper.done:
            if job.late is None:
                expected = [
                    join_expectation(self._registry, job, e) for e in job.dumper.expectations
                ]
                job.late = [*job.children, *(delta for delta in expected if delta is not None)]
                if job.sends_deletions:
                    job.late += self._serving.deletions()
            if job.late:
                late = job.late[:LATE_PER_CHUNK]
                job.late = job.late[LATE_PER_CHUNK:]
                self._send_chunk(job, late)
            else:
                position = self._serving.position()
                job.ended = SnapshotEnd(job.request, job.sent, job.flows, position)
                self._send_to_job(job, job.ended)

    def _send_joined(self, job: SnapshotJob, chunk: list[FlowEntry] | bytes) -> None:
        """Encode one chunk of the dump, natively where possible, and send it."""
        plain = b""
        flows = 0
        if isinstance(chunk, bytes) and self._serving.plain and not job.sends_unrecorded:
            plain, flows, rest = self._serving.plain(chunk, job.epoch, job.buckets)
            chunk = parse_dump(b"".join(rest)).entries
        elif isinstance(chunk, bytes):
            chunk = parse_dump(chunk).entries
        job.flows += flows
        self._send_chunk(job, self._joined(job, chunk), plain)

    def _send_chunk(self, job: SnapshotJob, deltas: list[Delta], plain: bytes = b"") -> None:
        """Send deltas, after the already encoded ones in `plain`, as the job's next chunk."""
        job.flows += sum(isinstance(delta, Upsert) for delta in deltas)
        encoded = [encode_delta(delta, header_epoch=job.epoch) for delta in deltas]
        payload = b"".join((plain, *encoded))
        chunk = SnapshotChunk(job.request, job.sent, payload)
        job.unacknowledged.append(chunk)
        job.sent += 1
        self.counters["snapshot_chunks_sent"] += 1
        self._send_to_job(job, chunk)

    def _joined(self, job: SnapshotJob, entries: list[FlowEntry]) -> list[Delta]:
        """Convert dumped entries to deltas. Children are set aside to be sent after their
        masters.
        """
        deltas: list[Delta] = []
        for entry in entries:
            if job.sends_unrecorded and entry.key not in self._registry:
                delta = self._serving.unrecorded(entry)
            else:
                delta = join_entry(self._registry, job, entry)
            if delta is None:
                continue
            late = entry.master is not None and len(job.children) < CHILDREN_LATE_MAX
            (job.children if late else deltas).append(delta)
        return deltas

    def _refuse(self, identity: bytes, request: int, reason: str) -> None:
        """Tell a client why its snapshot request is refused, and count the refusal."""
        self.counters["snapshots_refused"] += 1
        self._send(identity, SnapshotRefused(request, reason))

    def _drop(self, node_id: int) -> None:
        """Cancel a node's job, if it has one."""
        job = self._jobs.pop(node_id, None)
        if job is not None:
            job.dumper.cancel()

    def _send(self, identity: bytes, message: SnapshotReply | TableAnswer) -> bool:
        """Send a message to a client without blocking. Return False if that fails."""
        try:
            self._router.send_multipart([identity, encode_snapshot(message)], zmq.NOBLOCK)
        except zmq.ZMQError:
            self.counters["snapshot_send_failed"] += 1
            return False
        return True

    def _authenticate(self, frames: list[bytes]) -> None:
        """Answer a ZAP request (ZeroMQ RFC 27), accepting only clients with a cluster key.

        The frames are: identity, empty, version, request, domain, address, peer identity,
        mechanism, credentials.
        """
        if len(frames) < 8:
            return
        identity = frames[0]
        request = frames[3]
        mechanism = frames[7]
        allowed = mechanism == b"CURVE" and len(frames) == 9 and frames[8] in self._client_keys
        status = [b"200", b"OK", b"hafw"] if allowed else [b"400", b"not a member", b""]
        self.counters["snapshot_clients_let_in" if allowed else "snapshot_clients_refused"] += 1
        with contextlib.suppress(zmq.ZMQError):
            self._zap.send_multipart([identity, b"", b"1.0", request, *status, b""], zmq.NOBLOCK)

    @staticmethod
    def _receive(sock: zmq.Socket[bytes]) -> list[bytes] | None:
        """Return the next message of a ZeroMQ socket, or None if none is waiting."""
        try:
            return sock.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return None

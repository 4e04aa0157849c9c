"""One thread that plays all hosts of the site, and reads the gates in the gateways' kernels.

Both ends of every probe are in this thread, so it notices a forbidden packet that arrives even if
no reply can return.

The hosts open a new UDP flow on every path three times a second, over IPv4 and IPv6, whether the
policy allows the path or not. Each path also keeps one old UDP flow on which both ends send, and
some carry a TCP connection that stays open across steps. Flows that hafw has ended go on sending
(`tests.site.ended`).
"""

import errno
import itertools
import selectors
import socket
import struct
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from types import SimpleNamespace

from cluster.gate.deadlines import GateReader
from hafw.base.errors import HafwError
from hafw.kernel.netns import entered
from tests.site.checker import Connection, Seen
from tests.site.ended import REFUSABLE, EndedConnections
from tests.site.network import namespace_of
from tests.site.overlaps import Overlaps
from tests.site.paths import DHCP_PORT, LEASES, NETWORKS, REOPENED, Probe
from tests.site.promise import ROUND_S

TICK_S = 0.04
ROUND_TICKS = round(ROUND_S / TICK_S)
"""Rounds are counted in ticks, so that replies are read even if this thread gets little CPU."""
ROUNDS_KEPT = 4
FEED_TICKS = 2
"""How often the connections send. Outages are counted in ticks too, so a pause here is none."""
FIRST_PORT = 10000
OLD_FLOW = 1 << 31
"""The bit that tells the token of an old UDP flow from that of a new one."""
PORT_TRIES_MAX = 100
SPARE_SOCKETS = 12
"""Sockets are created in batches, because entering a namespace costs more than a probe."""
WINDOW_BYTES = 16384
"""Small TCP windows, so that a replica whose windows are outdated soon stalls its connection."""
PATIENCE_MS = 3_600_000
"""How long a host retransmits. On a busy machine, a segment can stay dead for many minutes."""
CHUNK = bytes(4000)
PADDING = bytes(1200)
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
IP_FREEBIND = 15
PRINTER_MAC, PRINTER_ADDRESS = bytes.fromhex("020000000120"), "192.0.2.20"
"""The fixed lease that the reference site gives in its site.conf."""


@dataclass
class _Round:
    """One new UDP flow for every probe."""

    sent_at: float
    sockets: list = field(default_factory=list)
    probes: dict = field(default_factory=dict)
    """The probes by the token that their payload starts with."""
    arrived: set = field(default_factory=set)
    answered: dict = field(default_factory=dict)
    servers: dict = field(default_factory=dict)
    """The server's socket of each probe that has arrived, and the source that it saw."""
    on_wire: dict = field(default_factory=dict)


@dataclass
class _OldFlow:
    """A UDP flow that has been answered once, and on which both ends go on sending."""

    probe: Probe
    client: socket.socket
    server: socket.socket
    source: tuple
    """The client's address and port, as the server sees them."""
    arrived_at: float
    is_ended: bool = False


@dataclass
class _Stream:
    """A TCP connection on which both ends send all the time."""

    opened_at: float
    token: bytes
    received_at: dict = field(default_factory=dict)
    """When each end's socket last received data."""
    source: str = ""
    target: str = ""
    client: str = ""
    is_reset: bool = False
    must_survive: bool = False
    is_outdated: bool = False
    has_sent_token: bool = False
    """True once the client of an idle connection has sent its only data."""
    checked_at: float = 0.0
    """When both ends were last found to have received data."""
    silent_ticks: int = 0
    silent_ticks_max: int = 0

    def count_silence(self, now):
        if self.moved_since(self.checked_at):
            self.checked_at = now
            self.silent_ticks = 0
        else:
            self.silent_ticks += FEED_TICKS
            self.silent_ticks_max = max(self.silent_ticks_max, self.silent_ticks)

    def moved_since(self, moment):
        return len(self.received_at) == 2 and min(self.received_at.values()) >= moment


class Traffic(threading.Thread):
    """The probes, connections and gate samples of one run. All public methods are thread-safe."""

    def __init__(self, machines, state, poll_wire):
        super().__init__(name="site-traffic", daemon=True)
        self.lease = state.lease
        """The provider's address and prefix, which new flows use."""
        self._probes = state.probes
        self._poll_wire = poll_wire
        self._gates = [_Gate(machine) for machine in machines]
        self._groups = {name: group["index"] for name, group in state.groups.items()}
        self._lock = threading.Lock()
        self._is_stopping = False
        self._selector = selectors.DefaultSelector()
        self._numbers = itertools.count()
        self._spares = {}
        self._rounds = []
        self._streams = {}
        self._idle = {}
        """The idle connection of each probe that a step can refuse."""
        self._ended = EndedConnections()
        self._returned_flows = set()
        """The probes on whose ended UDP flow a datagram has arrived since the step began."""
        self._old_flows = {}
        """The old UDP flows, by the token of their datagrams."""
        self._wanted = self._refused = frozenset()
        self._active, self._changed_at = {}, 0.0
        self._observed = {}
        self._ever_arrived = set()
        self._disregarded_until = {}
        self._overlaps = Overlaps()
        self._apart = frozenset()
        self._open_gateways = set()
        self._interrupted = set()
        self._holders = set()
        self._answers = []
        """The answered probes of each round since the step began."""
        self._dhcp = self._listen()

    # ---- for the test ---------------------------------------------------------------------------

    def begin_step(self, wanted, kept, refused=frozenset()):
        """Keep connections open on the probes `wanted`. Only those in `kept` must survive.

        The hosts go on using their connections on the probes `refused`, which hafw must end.
        """
        with self._lock:
            self._refused = refused
            self._ever_arrived.clear()
            self._returned_flows.clear()
            for flow in self._old_flows.values():
                flow.is_ended &= flow.probe not in wanted
            self._interrupted.clear()
            self._holders.clear()
            self._wanted = frozenset(probe for probe in wanted if probe.path.stream)
            for probe, stream in self._streams.items():
                stream.must_survive &= probe in kept
        self.forget_outages()

    def forget_outages(self):
        """Count only the outages from now on."""
        with self._lock:
            self._answers.clear()
            for stream in self._streams.values():
                stream.silent_ticks_max = 0

    def end_step(self):
        """Require from now on that the connections of the last observation survive."""
        with self._lock:
            for stream in self._observed.values():
                stream.must_survive = True
            self._record_ended()
            self._refused = frozenset()

    def _record_ended(self):
        """Record what the step has ended, and replace the other idle connections.

        After a move, a connection may have been lost rather than ended.
        """
        for flow in self._old_flows.values():
            flow.is_ended |= flow.probe in self._refused
        for probe, stream in list(self._idle.items()):
            was_open = len(stream.received_at) == 2 and not stream.is_outdated
            if was_open and probe in self._refused and not self._interrupted:
                self._ended.add(probe, self._idle.pop(probe).received_at)
            stream.is_outdated = True

    def replace_some_connections(self):
        """Close the connections on the paths `REOPENED`, and open new ones."""
        with self._lock:
            for probe, stream in self._streams.items():
                stream.is_outdated = probe.path in REOPENED
                stream.must_survive &= not stream.is_outdated

    @contextmanager
    def regrouping(self, apart, overlap_s=0, *, has_rivals):
        """Let the block change which nodes are `apart` from the hosts.

        With `has_rivals`, these may elect a holder of their own. One that the block brings back
        may stay ACTIVE for `overlap_s`.
        """
        with self._lock:
            self._apart = apart
            self._overlaps.rivals = apart if has_rivals else frozenset()
            self._overlaps.healing_s = inf if overlap_s else 0
        yield
        with self._lock:
            self._overlaps.healing_s = overlap_s

    def disregard(self, probes, for_s):
        """Count these probes as leaks only if they are sent more than `for_s` from now."""
        with self._lock:
            self._ever_arrived -= probes
            self._disregarded_until = dict.fromkeys(probes, time.monotonic() + for_s)

    def open_gateways(self):
        """Return the gateways that have an open gate, including those apart from the hosts."""
        return self._open_gateways

    def outages_s(self):
        """Return the longest outages since the step began, as `Seen.outages_s` has them."""
        outages_s = {}
        with self._lock:
            for probe in self._probes:
                runs = itertools.groupby(probe in answered for answered in self._answers[:-1])
                lost = [len(list(run)) for is_answered, run in runs if not is_answered]
                outages_s[probe, False] = max(lost, default=0) * ROUND_S
            for probe, stream in self._streams.items():
                if stream.must_survive:
                    outages_s[probe, True] = stream.silent_ticks_max * TICK_S
        return outages_s

    def holders(self):
        """Return the gateway whose gate was last seen open, for each group that has one."""
        return self._active

    def step_holders(self):
        """Return the gateways that have held a group since the step began."""
        with self._lock:
            return self._holders.union(self._active.values())

    def observe(self, since):
        """Wait for a complete round that began after `since` and after the last failover."""
        while True:
            assert self.is_alive(), "the traffic thread has failed"
            with self._lock:
                last = self._rounds[-2] if len(self._rounds) > 1 else None
                if last and last.sent_at >= max(since, min(self._changed_at, since + 5)):
                    return self._seen(last)
            time.sleep(TICK_S)

    def close(self):
        self._is_stopping = True
        if self.is_alive():
            self.join()
        for key in list(self._selector.get_map().values()):
            self._close(key.fileobj)
        for stream in (*self._streams.values(), *self._idle.values()):
            for end in stream.received_at:
                end.close()
        for end in self._ended.sockets():
            end.close()
        for spare in itertools.chain(*self._spares.values()):
            spare.close()
        self._selector.close()
        for gate in self._gates:
            gate.close()

    def _seen(self, last):
        # A new connection counts only after a whole round. Otherwise, one that stalls soon after
        # each reconnect could pass every check.
        self._observed = {
            probe: stream
            for probe, stream in self._streams.items()
            if stream.must_survive
            or (
                stream.opened_at < last.sent_at
                and stream.moved_since(last.sent_at)
                and not stream.is_reset
                and probe not in self._refused
            )
        }
        connections = {
            probe: Connection(
                stream.source,
                stream.moved_since(last.sent_at),
                stream.is_reset,
                stream.target,
                stream.client,
            )
            for probe, stream in self._observed.items()
        }
        old_arrived = {
            flow.probe for flow in self._old_flows.values() if flow.arrived_at >= last.sent_at
        }
        old_arrived.update(
            probe
            for probe, stream in self._streams.items()
            if max(stream.received_at.values()) >= last.sent_at
        )
        return Seen(
            dict(self._active), dict(last.answered), frozenset(last.arrived), connections,
            frozenset(self._ever_arrived), frozenset(self._overlaps.of_gates),
            frozenset(self._interrupted), on_wire=last.on_wire,
            wire_overlaps=frozenset(self._overlaps.on_wire), old_arrived=frozenset(old_arrived),
            returned_flows=frozenset(self._returned_flows),
            returned_connections=self._ended.returned(),
        )  # fmt: skip

    # ---- the loop -------------------------------------------------------------------------------

    def run(self):
        next_tick, ticks = 0.0, itertools.count()
        while not self._is_stopping:
            events = self._selector.select(max(0, next_tick - time.monotonic()))
            with self._lock:
                for key, _ in events:
                    with suppress(OSError):
                        key.data(key.fileobj)
                if (now := time.monotonic()) >= next_tick:
                    next_tick = now + TICK_S
                    self._sample_gates(now)
                    tick = next(ticks)
                    if tick % FEED_TICKS == 0:
                        self._feed_streams(now)
                        self._sample_wire()
                    if tick % ROUND_TICKS == 0:
                        self._send_round(now)

    def _sample_gates(self, now):
        for gate in self._gates:
            gate.follow()
        self._overlaps.pass_time(TICK_S)
        active = {}
        open_gateways = set()
        for group, index in self._groups.items():
            # Reading twice excludes a switchover between the readings of two gates.
            opened = [gate for gate in self._gates if gate.is_open(index)]
            names = {gate.machine.name for gate in opened}
            if len(opened) > 1 and all(gate.is_open(index) for gate in opened):
                self._overlaps.add_gates(group, names)
            if serving := names - self._apart:
                active[group] = max(serving)
            if len(serving) > 1:
                self._interrupted.add(group)
                self._changed_at = now
            open_gateways |= names
        self._open_gateways = open_gateways
        self._holders |= open_gateways
        if active != self._active:
            self._interrupted.update(group for group, _ in active.items() ^ self._active.items())
            self._active, self._changed_at = active, now

    def _sample_wire(self):
        answers = self._poll_wire()
        self._overlaps.add_answers(answers)
        if self._rounds:
            for place, gateways in answers.items():
                self._rounds[-1].on_wire.setdefault(place, set()).update(gateways)

    def _socket(self, place, family, kind, port, on_readable, lease=None):
        spares = self._spares.setdefault((place.host, family, kind), [])
        if not spares:
            with entered(namespace_of(place.host)):
                for _ in range(SPARE_SOCKETS if kind == socket.SOCK_DGRAM else 1):
                    spares.append(socket.socket(FAMILY[family], kind | socket.SOCK_NONBLOCK))
        made = spares.pop()
        self._selector.register(made, selectors.EVENT_READ, on_readable)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if kind == socket.SOCK_STREAM:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW_BYTES)
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PATIENCE_MS)
        if not NETWORKS[place.network].v4:  # The host gets this address from an advertisement.
            made.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        address = (lease or self.lease).address_of(place, family)
        try:
            made.bind(("" if port == DHCP_PORT + 1 else address, port))
        except OSError:
            self._close(made)
            raise
        return made

    def _client(self, probe, kind, on_readable):
        """Return a token, and a socket whose port no recent flow has used."""
        for number in itertools.islice(self._numbers, PORT_TRIES_MAX):
            port = FIRST_PORT + number % 50000
            try:
                client = self._socket(probe.path.client, probe.family, kind, port, on_readable)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                continue  # Another program on that host has the port, such as WireGuard.
            client.connect_ex((self._address_of_target(probe), probe.path.port))
            return struct.pack("!I", number), client
        raise AssertionError(f"the client of {probe} finds no free port")

    def _address_of_target(self, probe):
        return self.lease.address_of(probe.path.target, probe.family)

    def _close(self, closing):
        self._selector.unregister(closing)
        closing.close()

    def _listen(self):
        """Open all servers, and return the socket of the DHCP client."""
        servers = {(probe.path.server, probe.family, probe.path.port) for probe in self._probes}
        for server, family, port in servers:
            if port == DHCP_PORT:
                dhcp = self._socket(server, 4, socket.SOCK_DGRAM, port + 1, self._on_offer)
                dhcp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                dhcp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, server.network.encode())
                continue
            for lease in LEASES[:1] if NETWORKS[server.network].v4 else LEASES:
                bound = partial(self._socket, server, family, port=port, lease=lease)
                bound(socket.SOCK_DGRAM, on_readable=self._on_request)
                bound(socket.SOCK_STREAM, on_readable=self._on_connect).listen()
        return dhcp

    # ---- new flows ------------------------------------------------------------------------------

    def _send_round(self, now):
        if len(self._rounds) == ROUNDS_KEPT:
            for client in self._rounds.pop(0).sockets:
                self._close(client)
        self._feed_old_flows()
        this = _Round(now)
        self._rounds.append(this)
        self._answers.append(this.answered)
        for probe in self._probes:
            if probe.path.port == DHCP_PORT:
                token = struct.pack("!I", next(self._numbers))
                send = partial(self._dhcp.sendto, _discover(token), ("<broadcast>", DHCP_PORT))
            else:
                on_reply = partial(self._on_reply, this, probe)
                token, client = self._client(probe, socket.SOCK_DGRAM, on_reply)
                this.sockets.append(client)
                send = partial(client.send, token + PADDING)
            this.probes[token] = probe
            with suppress(OSError):
                send()

    def _on_request(self, server):
        request, source = server.recvfrom(2000)
        if flow := self._old_flows.get(request[:4]):
            self._note_arrival(flow)
            return
        for each in self._rounds:
            if probe := each.probes.get(request[:4]):
                each.arrived.add(probe)
                each.servers[probe] = server, source
                if each.sent_at > self._disregarded_until.get(probe, 0):
                    self._ever_arrived.add(probe)
                server.sendto(source[0].encode().ljust(len(request)), source)

    def _on_reply(self, this, probe, client):
        this.answered[probe] = client.recv(2000).decode().strip()
        token = struct.pack("!I", OLD_FLOW | self._probes.index(probe))
        old = self._old_flows.get(token)
        if old is None or old.arrived_at < self._rounds[0].sent_at:
            if old:
                self._close(old.client)
            this.sockets.remove(client)
            flow = _OldFlow(probe, client, *this.servers[probe], time.monotonic())
            self._old_flows[token] = flow
            self._selector.modify(client, selectors.EVENT_READ, partial(self._on_old_reply, flow))

    def _feed_old_flows(self):
        """Send from both ends, because a flow must end in both directions."""
        for token, flow in self._old_flows.items():
            with suppress(OSError):
                flow.client.send(token)
            with suppress(OSError):
                flow.server.sendto(token, flow.source)

    def _on_old_reply(self, flow, client):
        client.recv(2000)
        self._note_arrival(flow)

    def _note_arrival(self, flow):
        flow.arrived_at = time.monotonic()
        if flow.is_ended:
            self._returned_flows.add(flow.probe)

    def _on_offer(self, client):
        """Count a DHCP offer as an answer if it has the fixed lease, and the VIP as the router."""
        offer = client.recv(2000)
        for each in self._rounds:
            if probe := each.probes.get(offer[4:8]):
                router = bytes([3, 4]) + socket.inet_aton(probe.path.target.address(4))
                if socket.inet_ntoa(offer[16:20]) == PRINTER_ADDRESS and router in offer[240:]:
                    each.answered[probe] = probe.path.client.address(4)

    # ---- connections ----------------------------------------------------------------------------

    def _feed_streams(self, now):
        for probe, stream in list(self._streams.items()):
            oldest = self._rounds[0].sent_at if len(self._rounds) == ROUNDS_KEPT else 0.0
            is_stuck = stream.opened_at < oldest and not stream.moved_since(oldest)
            is_unwanted = stream.is_outdated or probe not in self._wanted
            is_watched = stream.must_survive or probe in self._refused
            if not is_watched and (is_stuck or is_unwanted):
                self._abort(self._streams.pop(probe))
                continue
            stream.count_silence(now)
            for end in stream.received_at:
                try:
                    end.send(stream.token + CHUNK)
                except BlockingIOError:
                    pass
                except OSError:
                    stream.is_reset = True
        for probe in self._wanted - self._streams.keys():
            self._streams[probe] = self._connect(probe, now)
        self._feed_idle(now)

    def _feed_idle(self, now):
        for probe, stream in list(self._idle.items()):
            if stream.is_outdated:
                self._abort(self._idle.pop(probe))
        # A step's command takes longer than a handshake on the path that it is about to refuse.
        for probe in (self._wanted | self._refused) - self._idle.keys():
            if probe.path.stream and probe.path in REFUSABLE:
                self._idle[probe] = self._connect(probe, now)
        for stream in self._idle.values():
            if not stream.has_sent_token:
                with suppress(OSError):
                    next(iter(stream.received_at)).send(stream.token)
                    stream.has_sent_token = True

    def _connect(self, probe, now):
        stream = _Stream(now, b"", target=self._address_of_target(probe))
        on_data = partial(self._on_data, stream)
        stream.token, client = self._client(probe, socket.SOCK_STREAM, on_data)
        stream.received_at[client] = 0.0
        stream.client = client.getsockname()[0]
        return stream

    def _abort(self, stream):
        for end in stream.received_at:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with suppress(KeyError):
                self._selector.unregister(end)
            end.close()

    def _on_connect(self, listener):
        end, _ = listener.accept()
        end.setblocking(False)
        self._selector.register(end, selectors.EVENT_READ, self._on_token)

    def _on_token(self, end):
        """Assign a server's socket to the stream whose token it receives first."""
        with suppress(OSError):
            token = end.recv(4)
            for stream in (*self._streams.values(), *self._idle.values()):
                if stream.token == token:
                    stream.source, stream.received_at[end] = end.getpeername()[0], 0.0
                    self._selector.modify(
                        end, selectors.EVENT_READ, partial(self._on_data, stream)
                    )
                    return
        self._close(end)

    def _on_data(self, stream, end):
        with suppress(OSError):
            if end.recv(1 << 16):
                stream.received_at[end] = time.monotonic()
                return
        stream.is_reset = True
        self._selector.unregister(end)


def _discover(token):
    """Return a DHCPDISCOVER that asks for a reply by broadcast (RFC 2131, section 2)."""
    header = struct.pack("!4B4sHH16x16s192x", 1, 1, 6, 0, token, 0, 0x8000, PRINTER_MAC)
    return header + bytes([99, 130, 83, 99, 53, 1, 1, 255]).ljust(64, b"\0")


class _Gate:
    """The gate of one gateway, which is a new one after each boot."""

    def __init__(self, machine):
        self.machine = machine
        self._reader = self._pin = None

    def follow(self):
        pins = Path(f"/proc/{self.machine.pid}/root/sys/fs/bpf/hafw/{self.machine.name}")
        try:
            pin = pins, (pins / "gate").stat().st_ino
            if pin != self._pin:
                self.close()
                self._reader = GateReader.open(SimpleNamespace(bpf=pins, node=self.machine.name))
                self._pin = pin
        except (OSError, HafwError):
            self.close()

    def is_open(self, index):
        return self._reader is not None and self._reader.left_s(index) > 0

    def close(self):
        if self._reader is not None:
            self._reader.close()
        self._reader = self._pin = None

"""Ask a gateway's own DNS and DHCP servers as a host would (ADR 0078). Shell.

The requests go over the loopback interface, which every policy accepts. The kernel tells the
program that they have arrived on the interface with the destination address.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import selectors
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import IPv4Address, ip_address, ip_interface
from pathlib import Path

from hafw.base.errors import KernelError
from hafw.base.frames import mac_octets
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.config.presets import Probing
from hafw.config.services import ServiceConfig
from hafw.features.services.dhcp_file import processes_named
from hafw.features.services.dnsmasq_rules import dnsmasq_promises
from hafw.features.services.file_view import FileView
from hafw.features.services.other_files import files_read
from hafw.features.services.probe_judge import (
    RETRY_S,
    AnswerJudge,
    Answers,
    DnsAnswer,
    Question,
    questions_of,
)
from hafw.features.services.probe_wire import (
    DHCP_AT,
    DHCP_SERVER_PORT,
    DNS_PORT,
    DhcpAck,
    dhcp_frame,
    dhcp_inform,
    dns_query,
    parse_dhcp_ack,
    parse_dns_response,
)
from hafw.kernel.device_list import has_carrier, read_devices
from hafw.kernel.socket_filter import Op, assemble
from hafw.kernel.tap import open_global_tap

FIRST_ANSWER_S = 3.0
NEXT_ANSWER_S = 1.0
"""How long to wait for the other answers, once the program has shown that it is ready."""
LOAD_ROUNDS = 3
"""How often a program that has just got its files is asked, before its silence fails the load."""
PACE_S = 0.005
"""The pause after a question, so that those of many segments do not overflow a socket."""
_PORTS = {"DNS": DNS_PORT, "DHCP": DHCP_SERVER_PORT}
_RECEIVE_BYTES = 2048
_PACKETS_PER_READ = 256
_IP_PKTINFO = 8
_ETH_P_IP = 0x0800
_XID_PREFIX = 0x6877
_ANSWER_FILTER = assemble(
    [
        (Op.LOAD_HALF, "", "", DHCP_AT - 8),
        (Op.IF_EQUAL, "", "drop", DHCP_SERVER_PORT),
        (Op.LOAD_HALF, "", "", DHCP_AT + 4),
        (Op.IF_EQUAL, "pass", "drop", _XID_PREFIX),
    ]
)
"""The filter for frames from a DHCP server's port that have one of our transaction IDs."""
_COMMENT = re.compile(r"(?m)/\*[\s\S]*?\*/|(?:#|//).*$")


class ServiceProbe:
    """The questions to one service, and what its answers mean for hosts.

    A service's own `status` command replaces the questions.
    """

    def __init__(self, config: ClusterConfig, node: str, service: ServiceConfig) -> None:
        self._probing = None if service.status else service.preset.probing
        self._judge = AnswerJudge(config, node, service)
        self._find_promises = partial(promised_questions, config, node, service)
        self._term = 0
        self._lock = asyncio.Lock()

    @property
    def wrong_answer(self) -> str:
        """What is wrong with the service's answers, or "". Another gateway would say the same."""
        return self._judge.wrong_answer

    @property
    def name_families(self) -> set[int] | None:
        """The IP versions in which hosts get DNS answers; None until the service has been asked.

        A service's own `status` command speaks for both.
        """
        return self._judge.name_families if self._probing else {4, 6}

    def reset(self) -> None:
        """Forget the answers, because the service has other files or does not run here."""
        self._judge.reset()

    async def read_files(self, contents: Mapping[str, bytes]) -> None:
        """Find out where the service must answer with these files."""
        if self._probing:
            self._judge.promised = await asyncio.to_thread(self._find_promises, contents)

    async def verify(self, term: Callable[[], int]) -> str:
        """Return where a service that has just been loaded answers wrongly or never, or ""."""
        await self.ask(term())
        for _ in range(LOAD_ROUNDS - 1):
            if self.wrong_answer or self._judge.silence or not self._judge.silent_for(1):
                break
            await asyncio.sleep(RETRY_S)
            await self.ask(term())
        return self.wrong_answer or self._judge.silent_for(LOAD_ROUNDS)

    async def ask(self, term: int) -> str:
        """Ask what is due, and return where the service has been silent for a while, or "".

        `term` is 0 while the service must not run here, and changes with each takeover.
        """
        async with self._lock:
            if term != self._term:
                self._term = term
                self.reset()
            questions = self._judge.due(now=time.monotonic())
            if term and self._probing and questions:
                # What hafwd cannot ask is no failure of the service.
                with suppress(OSError, KernelError):
                    pids, answers = await asyncio.to_thread(
                        ask_program, self._probing, questions, self._judge.promised
                    )
                    self._judge.record(questions, answers, pids, now=time.monotonic())
            return self._judge.silence


def ask_program(
    probing: Probing, questions: Sequence[Question], promised: Collection[Question] = ()
) -> tuple[set[int], Answers]:
    """Return a program's process IDs and its answers. Raises OSError and KernelError.

    A question is left out unless the program has a socket for it, so that the answer of another
    program does not count. Without a socket, a running program is silent where it has `promised`.
    """
    pids, bound = _bound_sockets(probing.process)
    if not bound and not (promised and any(processes_named(probing.process))):
        return pids, {}
    macs = _usable_addresses()
    unheard: Answers = {
        question: None
        for question in questions
        if question in promised and question.server in macs and not _listens(bound, question)
    }
    with ExitStack() as stack:
        exchange = _Exchange(probing, macs, stack)
        for question in questions:
            if _listens(bound, question):
                exchange.send(question)
        return pids, {**unheard, **exchange.collect()}


def _listens(bound: set[tuple[Address, int]], question: Question) -> bool:
    """Return True if one of these sockets could receive a question."""
    for address, port in bound:
        is_covered = address.is_unspecified and address.version == question.server.version
        if port == _PORTS[question.protocol] and (is_covered or address == question.server):
            return True
    return False


def _bound_sockets(name: str) -> tuple[set[int], set[tuple[Address, int]]]:
    """Return the processes with this name that serve DNS or DHCP here, and where they listen."""
    sockets = {}
    for table in ("udp", "udp6"):
        with suppress(FileNotFoundError), Path("/proc/thread-self/net", table).open() as lines:
            next(lines)
            for line in lines:
                fields = line.split()
                address, _, port = fields[1].partition(":")
                if int(port, 16) in _PORTS.values():
                    sockets[f"socket:[{fields[9]}]"] = (_kernel_address(address), int(port, 16))
    pids = set()
    bound = set()
    for process in processes_named(name) if sockets else ():
        with suppress(FileNotFoundError, ProcessLookupError):
            for descriptor in (process / "fd").iterdir():
                with suppress(FileNotFoundError):
                    if found := sockets.get(os.readlink(descriptor)):
                        pids.add(int(process.name))
                        bound.add(found)
    return pids, bound


def _kernel_address(text: str) -> Address:
    """Return an address of /proc/net/udp, which prints it as words in the machine's byte order."""
    words = [int(text[start : start + 8], 16) for start in range(0, len(text), 8)]
    return ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))


def _usable_addresses() -> dict[Address, bytes]:
    """Return the MAC of each address that a request would reach without leaving this machine."""
    macs: dict[Address, bytes] = {}
    for device in read_devices():
        if device.mac and not device.vrf_index and has_carrier(device.name):
            for address in device.addresses:
                if address.settled:
                    macs[ip_interface(address.text).ip] = mac_octets(device.mac)
    return macs


class _Exchange:
    """The sockets and answers of one round of questions. `stack` closes the sockets."""

    def __init__(self, probing: Probing, macs: Mapping[Address, bytes], stack: ExitStack) -> None:
        self._macs = macs
        self._probing = probing
        self._stack = stack
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._sockets: dict[int, socket.socket] = {}
        self._first_number = secrets.randbits(15)
        self._pending: dict[int, Question] = {}
        """The unanswered questions by their DNS ID or DHCP transaction ID."""
        self._answers: dict[Question, DnsAnswer | DhcpAck | None] = {}

    def send(self, question: Question) -> None:
        """Send a question. It is left out of the result if it cannot be sent."""
        if question.server not in self._macs or question.client not in self._macs:
            return
        number = self._first_number + len(self._answers)
        try:
            if question.protocol == "DNS":
                query = dns_query(number, self._probing.dns_name)
                self._send_datagram(question, query, question.client)
            else:
                number |= _XID_PREFIX << 16
                self._send_inform(question, self._macs[question.server], number)
        except OSError:
            return
        self._pending[number] = question
        self._answers[question] = None
        self._read(PACE_S)

    def collect(self) -> Answers:
        """Wait for the answers."""
        deadline = time.monotonic() + FIRST_ANSWER_S
        has_news = len(self._pending) < len(self._answers)
        while self._pending:
            if has_news:
                deadline = time.monotonic() + NEXT_ANSWER_S
            left_s = deadline - time.monotonic()
            has_news = self._read(left_s)  # A late thread still reads what has arrived.
            if left_s <= 0 and not has_news:
                break
        return self._answers

    def _socket(self, family: int) -> socket.socket:
        """Return the UDP socket of an address family, or the tap. Raises OSError."""
        if family not in self._sockets:
            if family == socket.AF_PACKET:
                sock = open_global_tap(_ANSWER_FILTER, outgoing=True)
            else:
                sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._sockets[family] = self._stack.enter_context(sock)
            self._selector.register(sock, selectors.EVENT_READ, sock)
        return self._sockets[family]

    def _send_datagram(self, question: Question, message: bytes, source: Address) -> None:
        """Send a message to the question's server. Raises OSError."""
        if source.version == 4:
            sock = self._socket(socket.AF_INET)
            control = (socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + source.packed + bytes(4))
        else:
            sock = self._socket(socket.AF_INET6)
            control = (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, source.packed + bytes(4))
        sock.sendmsg([message], [control], 0, (str(question.server), _PORTS[question.protocol]))

    def _send_inform(self, question: Question, mac: bytes, xid: int) -> None:
        """Send a DHCPINFORM in each way that the program may read. Raises OSError."""
        assert isinstance(question.client, IPv4Address)
        assert isinstance(question.server, IPv4Address)
        message = dhcp_inform(xid, question.client, mac)
        if self._probing.dhcp == "frames":
            # The tap also sees an answer to port 68, which hafwd may not bind.
            frame = dhcp_frame(message, question.client, question.server, mac)
            self._socket(socket.AF_PACKET).sendto(frame, (question.device, _ETH_P_IP))
        # A server that is bound to one interface reaches no local address of another one.
        self._send_datagram(question, message, question.server)

    def _read(self, timeout_s: float) -> bool:
        """Wait for packets, read them, and return True if any was an answer."""
        unanswered = len(self._pending)
        for key, _ in self._selector.select(timeout_s):
            with suppress(OSError):
                for _ in range(_PACKETS_PER_READ):
                    self._receive(key.data)
        return len(self._pending) < unanswered

    def _receive(self, sock: socket.socket) -> None:
        """Read one packet, and parse it only if this machine has sent it. Raises OSError."""
        message, sender = sock.recvfrom(_RECEIVE_BYTES)
        if sock.family == socket.AF_PACKET:
            if sender[0] == "lo" or sender[2] == socket.PACKET_OUTGOING:
                self._take_dhcp(message[DHCP_AT:])
            return
        source = ip_address(sender[0])
        if source not in self._macs:
            return
        if sender[1] == DHCP_SERVER_PORT:
            self._take_dhcp(message)
        elif (response := parse_dns_response(message)) and response.query_id in self._pending:
            question = self._pending.pop(response.query_id)
            self._answers[question] = DnsAnswer(source, response.is_refusal)

    def _take_dhcp(self, message: bytes) -> None:
        """Note a DHCP server's message if it answers a question."""
        if (ack := parse_dhcp_ack(message)) and ack.xid in self._pending:
            self._answers[self._pending.pop(ack.xid)] = ack


# ---- Find where the files of a DNS or DHCP server say that it answers (ADR 0078) ----------------
# In doubt a file promises nothing, because a wrong promise would fail a server that works.


def promised_questions(
    config: ClusterConfig, node: str, service: ServiceConfig, contents: Mapping[str, bytes]
) -> set[Question]:
    """Return the questions that a service with these files must answer."""
    view = FileView(contents)
    questions = [
        question
        for question in questions_of(config, node, service)
        if not question.server.is_link_local and (question.is_at_vip or question.protocol != "DNS")
    ]
    if service.preset.has_dnsmasq_options:
        return set(dnsmasq_promises(config, node, service, view, questions))
    paths = dict.fromkeys([*service.paths_in(contents), *files_read(service, view)])
    text = "\n".join(_COMMENT.sub("", os.fsdecode(view.read(path) or b"")) for path in paths)
    return _declared(config, node, service, text, questions)


def _declared(
    config: ClusterConfig,
    node: str,
    service: ServiceConfig,
    text: str,
    questions: Collection[Question],
) -> set[Question]:
    """Return the questions at the addresses and on the subnets that a program's files name."""
    probing = service.preset.probing
    if probing is None or not probing.declaration or re.search(probing.restriction, text):
        return set()
    if not re.search(probing.requirement, text):
        return set()
    addresses = set()
    for value in re.findall(probing.declaration, text):
        for word in re.split(r"[\s;]+", value):
            with suppress(ValueError):
                addresses.add(ip_address(word))
    found = set()
    for question in questions:
        own = config.nodes[node].segments[question.segment].addresses
        subnets = {address.network.network_address for address in own if address.version == 4}
        if addresses & (subnets if question.protocol == "DHCP" else {question.server}):
            found.add(question)
    return found

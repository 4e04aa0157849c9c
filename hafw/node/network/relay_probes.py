"""Probe the relay's tunnel to each gateway on each link (ADR 0049). Shell.

A probe is a VXLAN packet like a relayed one, with a random token as its content. The peer's
kernel returns the token through the tunnel (``bpf/steer.bpf.c``), so an answer needs no daemon.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from cluster.gate.steering import relay_secret
from hafw.attraction.routed import RELAY_DEVICE
from hafw.config.model import ClusterConfig

SWITCH_ROUNDS = 2
"""The lost probes in a row after which another link is preferred."""
ALARM_ROUNDS = 6
"""The lost probes in a row, on a link that carries heartbeats, after which that is reported."""
_ETHERTYPE = 0x88B5
"""The first local experimental ethertype of IEEE 802."""
_REQUEST_MAC = bytes.fromhex("020000000000")
_TOKEN_BYTES = 8
_SMALL_BYTES = 50
_READS_MAX = 1024
_IP_MTU_DISCOVER = 10
_IP_PMTUDISC_DONT = 0


@dataclass(slots=True)
class ProbeSeries:
    """The recent results of the probes of one size in one tunnel. Pure."""

    lost: int = SWITCH_ROUNDS
    unexplained: int = 0
    """The losses in a row for which there was a reason to expect an answer."""

    @property
    def passes(self) -> bool:
        """Whether one of the last probes has been answered."""
        return self.lost < SWITCH_ROUNDS

    @property
    def fails(self) -> bool:
        """Whether the losses are a fault of the tunnel."""
        return self.unexplained >= ALARM_ROUNDS

    def add_loss(self, *, was_expected: bool) -> None:
        """Record a probe without an answer."""
        self.lost += 1
        self.unexplained = self.unexplained + 1 if was_expected else 0

    def add_answer(self) -> None:
        """Record an answered probe."""
        self.lost = 0
        self.unexplained = 0


class RelayProbes:
    """The probes of one gateway. `small` and `full` have their results, by peer and link."""

    def __init__(self, config: ClusterConfig, node: str, peers: Collection[str]) -> None:
        self._config = config
        self._links = config.nodes[node].links
        shared = {peer: self._links.keys() & config.nodes[peer].links for peer in peers}
        self.small = {peer: {link: ProbeSeries() for link in shared[peer]} for peer in peers}
        self.full = {peer: {link: ProbeSeries() for link in shared[peer]} for peer in peers}
        self._pending: dict[bytes, tuple[str, str, ProbeSeries]] = {}
        self._receiver: socket.socket | None = None

    def start_round(self, secret: bytes, mtu: int, heard: Mapping[str, Collection[str]]) -> None:
        """Count the unanswered probes as lost, and send new ones.

        `heard` has the links on which each peer should answer.
        """
        self.read_answers()
        for peer, link, series in self._pending.values():
            series.add_loss(was_expected=link in heard.get(peer, ()))
        self._pending = {}
        try:
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            self._receiver = self._receiver or socket.socket(socket.AF_PACKET, kind)
            self._receiver.bind((RELAY_DEVICE, _ETHERTYPE))  # The interface may be a new one.
        except OSError:
            return  # A node that cannot listen must not blame its peers.
        vni, source_mac = relay_secret(secret)
        header = b"\x08\0\0\0" + (vni << 8).to_bytes(4)  # RFC 7348, section 5
        header += _REQUEST_MAC + source_mac + _ETHERTYPE.to_bytes(2)
        for size, results in ((_SMALL_BYTES, self.small), (mtu, self.full)):
            for peer, links in results.items():
                for link, series in links.items():
                    token = os.urandom(_TOKEN_BYTES)
                    self._pending[token] = peer, link, series
                    self._send(peer, link, header + token.ljust(size, b"\0"))

    def read_answers(self) -> None:
        """Record the answers that have arrived."""
        if self._receiver is None:
            return
        with suppress(OSError):
            for _ in range(_READS_MAX):
                if probe := self._pending.pop(self._receiver.recv(_TOKEN_BYTES), None):
                    probe[2].add_answer()

    def awaits_news(self) -> bool:
        """Return True if an outstanding answer would change the state of a tunnel."""
        return any(not series.passes for _, _, series in self._pending.values())

    def close(self) -> None:
        """Close the socket."""
        if self._receiver is not None:
            self._receiver.close()

    def _send(self, peer: str, link: str, datagram: bytes) -> None:
        """Send a datagram as the relay does, which fragments only IPv4. An error is a loss."""
        own = self._links[link].address.ip
        remote = self._config.nodes[peer].links[link].address.ip
        family = socket.AF_INET if own.version == 4 else socket.AF_INET6
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        with suppress(OSError), socket.socket(family, kind) as sock:
            if own.version == 4:
                sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
            else:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DONTFRAG, 1)
            sock.bind((str(own), 0))
            sock.sendto(datagram, (str(remote), self._config.routed.relay_port))

"""Delay all frames between one lab host and the others, without needing netem.

Run as `python -m hafw.lab.drills.slow_wire --config FILE --host NAME --delay-ms 20` in the root
namespace. The caller cuts the host off in the switch (`Switch.fault`), and this process relays its
frames around the cut::

    host --- port [tap] ---- cut ---- bridge          a tap is in front of the ingress hook
                   |   ^                other ports   (net/core/dev.c); what is sent to the host
                   +-- 20 ms late ------[tap, send]   carries the mark that passes the cut

Frames from the host go to every other port of the same bridge. The host receives frames for its
MAC and multicast. Checksum and segmentation offload are preserved through struct virtio_net_hdr.

Each line on stdin lists the other hosts that are cut off (``["gw1"]``), since a tap would still
see their frames. The reply is the number of frames relayed. The process exits at end of input.
"""

from __future__ import annotations

import argparse
import os
import socket
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import msgspec

from hafw.config.load import load_cluster
from hafw.kernel import uapi
from hafw.lab import topology
from hafw.lab.namespaces import PASS_MARK, SO_MARK, SWITCH, call_in, namespace_of
from hafw.lab.probes.loop import Loop, become_realtime, now_ns

_PACKET_VNET_HDR = 15
_PACKET_IGNORE_OUTGOING = 23
_VNET_HDR_BYTES = 10
_ETH_P_ALL = 3
_FRAME_BYTES_MAX = 70_000
_READ_BURST = 64
QUEUE_MAX = 100_000
"""The most frames in transit. Further frames are dropped."""


class SlowWire:
    """A relay that forwards frames, with a fixed delay, between a host and its bridges' other
    ports.
    """

    def __init__(
        self,
        loop: Loop,
        ports: Sequence[tuple[str, str, Sequence[tuple[str, str]]]],
        delay_ns: int,
    ) -> None:
        """Open the taps. Each item of `ports` has a port of the host, its MAC there, and the
        (host, port) pairs of the rest of that bridge.
        """
        self.carried = 0
        self.cut: frozenset[str] = frozenset()
        self._delay_ns = delay_ns
        self._waiting: deque[tuple[int, list[socket.socket], bytes]] = deque()
        for port, mac, others in ports:
            own = _tap(port, through=True)
            rest = {host: _tap(name, through=False) for host, name in others}
            self._watch(loop, own, list(rest.values()), "", None)
            for host, sock in rest.items():
                self._watch(loop, sock, [own], host, bytes.fromhex(mac.replace(":", "")))
        loop.every_tick(self._tick)

    def _watch(
        self,
        loop: Loop,
        sock: socket.socket,
        outputs: list[socket.socket],
        host: str,
        mac: bytes | None,
    ) -> None:
        """Register a tap with the event loop, so that its frames are relayed to the `to`
        sockets.
        """
        loop.watch(sock.fileno(), lambda _mask: self._take(sock, outputs, host, mac))

    def _take(
        self, sock: socket.socket, outputs: list[socket.socket], host: str, mac: bytes | None
    ) -> None:
        """Read frames from a tap and queue those that should be delivered after the delay."""
        for _ in range(_READ_BURST):
            try:
                frame = sock.recv(_FRAME_BYTES_MAX)
            except OSError:
                return
            target = frame[_VNET_HDR_BYTES : _VNET_HDR_BYTES + 6]
            meant = mac is None or target == mac or target[0] & 1
            if meant and host not in self.cut and len(self._waiting) < QUEUE_MAX:
                self._waiting.append((now_ns() + self._delay_ns, outputs, frame))

    def _tick(self, now: int) -> None:
        """Send the queued frames whose delay has elapsed."""
        while self._waiting and self._waiting[0][0] <= now:
            _, outputs, frame = self._waiting.popleft()
            self.carried += 1
            for sock in outputs:
                try:
                    sock.send(frame)
                except OSError:
                    continue  # The port is down, so the frame is lost.


def _tap(port: str, *, through: bool) -> socket.socket:
    """Open a packet socket on a switch port. With `through`, its frames bypass injected faults."""

    def opened() -> socket.socket:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
        for option in (_PACKET_VNET_HDR, _PACKET_IGNORE_OUTGOING):
            sock.setsockopt(uapi.SOL_PACKET, option, 1)
        if through:
            sock.setsockopt(socket.SOL_SOCKET, SO_MARK, PASS_MARK)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        sock.bind((port, _ETH_P_ALL))
        sock.setblocking(False)
        return sock

    return call_in(namespace_of(SWITCH), opened)


def main() -> None:
    """Relay the host's frames with a delay until stdin ends."""
    parser = argparse.ArgumentParser(prog="slow_wire")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--host", required=True)
    parser.add_argument("--delay-ms", type=float, required=True)
    arguments = parser.parse_args()
    plan = topology.plan(load_cluster(arguments.config))
    ports = [
        (
            port.port,
            port.mac,
            [
                (host.name, other.port)
                for host in plan.hosts
                if host.name != arguments.host
                for other in host.ports
                if other.bridge == port.bridge
            ],
        )
        for port in plan.host(arguments.host).ports
    ]
    loop = Loop()
    wire = SlowWire(loop, ports, int(arguments.delay_ms * 1e6))

    def on_request(_mask: int) -> None:
        line = os.read(0, 4096)
        if not line:
            loop.stop()
            return
        wire.cut = msgspec.json.decode(line, type=frozenset[str])
        os.write(1, b"%d\n" % wire.carried)

    loop.watch(0, on_request)
    become_realtime()
    loop.run()


if __name__ == "__main__":
    main()

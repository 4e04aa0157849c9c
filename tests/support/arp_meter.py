"""Count the ARP frames that enter a switch's ports, as dynamic ARP inspection does."""

import socket
import struct
from bisect import bisect_left
from collections import defaultdict
from contextlib import suppress

from hafw.base.frames import ARP_END, ETH_ARP
from hafw.kernel.netns import entered
from hafw.kernel.socket_filter import Op, assemble, attach_filter

LIMIT = 15
"""The frames a second above which Cisco Catalyst and Dell PowerConnect disable a port."""
_ETH_P_ALL = 3
_SO_RCVBUFFORCE, _SO_TIMESTAMPNS = 33, 35
_SOL_PACKET, _PACKET_IGNORE_OUTGOING = 263, 23
_TIME = struct.Struct("@ll")


def busiest_second(frames):
    """Return the longest run of these pairs of a time and a frame that fits into one second."""
    frames = sorted(frames)
    times = [time for time, _ in frames]
    runs = (frames[first : bisect_left(times, time + 1)] for first, time in enumerate(times))
    return max(runs, key=len, default=[])


def describe(frames):
    """Return one line for each pair of a time and an ARP frame."""
    return "\n".join(
        f"{time % 100:.3f} {'request' if frame[21] == 1 else 'reply'} from "
        f"{socket.inet_ntoa(frame[28:32])} for {socket.inet_ntoa(frame[38:42])} "
        f"to {frame[:6].hex(':')}"
        for time, frame in frames
    )


class ArpMeter:
    """A tap on all ports of a switch. The kernel notes the times, so it may be read late.

    The ports are named NODE-NETWORK, and those of one node count as one trunk. `is_counted` gets
    the network and the frame.
    """

    def __init__(self, namespace, is_counted=lambda _network, _frame: True):
        self._is_counted = is_counted
        self._frames = defaultdict(list)
        with entered(namespace):
            self._tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        is_arp = [(Op.LOAD_HALF, "", "", 12), (Op.IF_EQUAL, "pass", "drop", ETH_ARP)]
        attach_filter(self._tap, assemble(is_arp))
        self._tap.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        self._tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 32 << 20)
        self._tap.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self._tap.setblocking(False)

    def frames(self, node):
        """Return the time and the bytes of each frame that a node has sent since `forget`."""
        with suppress(BlockingIOError):
            while True:
                frame, control, _, (port, *_) = self._tap.recvmsg(ARP_END, 64)
                sender, _, network = port.partition("-")
                is_arp = frame[12:14] == ETH_ARP.to_bytes(2)  # The filter came a moment late.
                if is_arp and control and network and self._is_counted(network, frame):
                    seconds, nanoseconds = _TIME.unpack(control[0][2])
                    self._frames[sender].append((seconds + nanoseconds / 1e9, frame))
        return self._frames[node]

    def forget(self, node):
        self.frames(node).clear()

    def close(self):
        self._tap.close()

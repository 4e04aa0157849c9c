"""A long cable between two switches, for kernels without netem."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from contextlib import suppress

from hafw.kernel.netns import entered

TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
FRAME_BYTES_MAX = 1 << 16
IDLE_S = 0.1


def _open_tap(name):
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return tap


class DelayLine(threading.Thread):
    """The thread that creates pairs of tap devices, and carries frames between them late."""

    def __init__(self, namespace, pairs, round_trip_s):
        super().__init__(name="site-delay", daemon=True)
        self._delay_s = round_trip_s / 2
        self._is_stopping = False
        self._other_end = {}
        with entered(namespace):
            for names in pairs:
                near, far = map(_open_tap, names)
                self._other_end[near] = far
                self._other_end[far] = near

    def run(self):
        frames = deque()
        while not self._is_stopping:
            wait_s = max(0, frames[0][0] - time.monotonic()) if frames else IDLE_S
            readable, _, _ = select.select(list(self._other_end), [], [], wait_s)
            for tap in readable:
                due_at = time.monotonic() + self._delay_s
                frames.append((due_at, self._other_end[tap], os.read(tap, FRAME_BYTES_MAX)))
            while frames and frames[0][0] <= time.monotonic():
                _, tap, frame = frames.popleft()
                with suppress(OSError):  # The other end is not up yet.
                    os.write(tap, frame)

    def close(self):
        """End the thread, and delete the tap devices."""
        self._is_stopping = True
        self.join()
        for tap in self._other_end:
            os.close(tap)

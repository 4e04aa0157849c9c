"""Adapters for the released functions of `hafw.lab.probe_frames`."""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence

from hafw.lab.checkers.injection import _open_capture


def open_catcher(port: str, rules: Sequence[tuple[int, int, int, int]]) -> socket.socket:
    """Open a socket for the incoming frames of a port that pass a classic BPF program."""
    return _open_capture(port, b"".join(struct.pack("=HBBI", *rule) for rule in rules))

"""Adapters for the released functions and methods of the lab."""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from typing import Any

from hafw.lab.bench.harness import run_in
from hafw.lab.checkers.injection import _open_capture


def open_catcher(port: str, rules: Sequence[tuple[int, int, int, int]]) -> socket.socket:
    """Open a socket for the incoming frames of a port that pass a classic BPF program."""
    return _open_capture(port, b"".join(struct.pack("=HBBI", *rule) for rule in rules))


def sysctl(gateway: Any, name: str) -> int:
    """Return a numeric sysctl of a gateway in a sync testbed."""
    return int(run_in(gateway.space, "sysctl", "-n", name))


def heal(testbed: Any) -> None:
    """Stop dropping frames on the links of a sync testbed."""
    run_in(testbed.switch, "nft", "delete", "table", "bridge", "lossy")

"""Simulate power cuts and cable faults by dropping a node's frames in the switch.

The ports stay up. Taking a bridge port down would flush the forwarding table and flood every
frame, which would hide the outage of a real power cut, where the switch points at the dead node
until the new one announces itself. A fault is therefore a netdev table in ``hafw-sw`` whose base
chains on the node's ports have the policy *drop*. The ingress hook precedes the bridge, so nothing
is learnt from the node. Only frames that a checker or a drill sends with `PASS_MARK` reach the
node. Frames from other namespaces cannot carry a mark (skb_scrub_packet in net/core/skbuff.c).

One transaction covers all ports of a node. A thread in the namespace keeps a libnftables context
open, so a fault takes 0.3 to 0.7 ms. Starting ``nft`` takes 3 ms or more under load.
"""

from __future__ import annotations

import queue
import socket
import threading
import time
from collections.abc import Collection
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Literal

from hafw.base.errors import KernelError, StateError
from hafw.kernel.nft.libnftables import Nftables
from hafw.lab.namespaces import PASS_MARK, SWITCH, enter, namespace_inode, namespace_of

Direction = Literal["both", "from", "to"]
"""Which frames are dropped: all, those the node sends, or those sent to the node."""

TABLE_PREFIX = "hafw_fault_"
PRIORITY = -2_000_000_000
"""The chain priority, ahead of every other netdev chain."""
ANSWER_WAIT_S = 10.0


@dataclass(frozen=True, slots=True)
class FaultTime:
    """The CLOCK_BOOTTIME values just before and just after a fault was added or removed."""

    before_ns: int
    after_ns: int


def _table(name: str) -> str:
    """Return the nftables family and table name for the fault `name`."""
    # nft identifiers allow no dash and node names no underscore, so names cannot collide.
    return f"netdev {TABLE_PREFIX}{name.replace('-', '_')}"


def fault_commands(name: str, ports: Collection[str], direction: Direction = "both") -> str:
    """Return the nft commands that create or replace fault `name`, dropping frames on `ports`."""
    assert ports, "a fault without ports would be none"
    table = _table(name)
    devices = ", ".join(f'"{port}"' for port in sorted(ports))
    lines = [f"add table {table}", f"delete table {table}", f"add table {table}"]
    lines += [
        f"add chain {table} {chain} {{ type filter hook {hook} devices = {{ {devices} }} "
        f"priority {PRIORITY}; policy drop; }}"
        for chain, hook, meant in (("from_it", "ingress", "from"), ("to_it", "egress", "to"))
        if direction in ("both", meant)
    ]
    if direction in ("both", "to"):
        lines.append(f"add rule {table} to_it meta mark {PASS_MARK:#x} accept")
    return "\n".join(lines) + "\n"


def heal_commands(name: str) -> str:
    """Return the nft commands that remove fault `name`. They succeed even if it does not exist."""
    return f"add table {_table(name)}\ndelete table {_table(name)}\n"


@dataclass(frozen=True, slots=True)
class _NftRequest:
    """A batch of nft commands for the worker thread, the ports it needs, and its future result."""

    commands: str
    ports: tuple[str, ...]
    future: Future[tuple[FaultTime, str]]


class Switch:
    """A thread-safe handle for adding and removing frame-dropping faults in the lab's switch.

    The handle stays valid when the lab is rebuilt.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._requests: queue.SimpleQueue[_NftRequest | None] | None = None
        self._thread: threading.Thread | None = None
        self._inode: int | None = None

    def fault(self, name: str, ports: Collection[str], direction: Direction = "both") -> FaultTime:
        """Drop the frames on these switch ports, replacing any fault of the same name.

        Raises StateError if there is no lab, or KernelError.
        """
        return self._run(fault_commands(name, ports, direction), tuple(ports))[0]

    def heal(self, name: str) -> FaultTime:
        """Remove the fault of that name, if there is one."""
        return self._run(heal_commands(name))[0]

    def faults(self) -> frozenset[str]:
        """Return the names of the active faults."""
        words = self._run("list tables netdev\n")[1].split()
        return frozenset(
            word.removeprefix(TABLE_PREFIX).replace("_", "-")
            for word in words
            if word.startswith(TABLE_PREFIX)
        )

    def prepare(self) -> None:
        """Open the nftables context in advance, so that the first fault is as fast as later
        ones.
        """
        self._run("list tables netdev\n")

    def close(self) -> None:
        """Close the nftables context, which would otherwise keep the switch's namespace alive."""
        with self._lock:
            self._stop()

    def _run(self, commands: str, ports: tuple[str, ...] = ()) -> tuple[FaultTime, str]:
        """Run nft commands in the switch's namespace, and return their timing and output."""
        with self._lock:
            inode = namespace_inode(namespace_of(SWITCH))
            alive = self._thread is not None and self._thread.is_alive()
            if not alive or inode != self._inode:
                self._stop()
                self._requests = queue.SimpleQueue()
                self._thread = threading.Thread(
                    target=_serve, args=(self._requests,), name="lab-switch", daemon=True
                )
                self._thread.start()
                self._inode = inode
            assert self._requests is not None
            future: Future[tuple[FaultTime, str]] = Future()
            self._requests.put(_NftRequest(commands, ports, future))
        try:
            return future.result(timeout=ANSWER_WAIT_S)
        except TimeoutError:
            raise StateError(
                f"nft in hafw-sw did not finish in {ANSWER_WAIT_S:g} s; it is not known "
                "whether the fault is in force"
            ) from None

    def _stop(self) -> None:
        """Stop the worker thread and wait for it to exit."""
        if self._requests is not None:
            self._requests.put(None)
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(ANSWER_WAIT_S)
        self._requests = self._thread = self._inode = None


def _require_ports(ports: tuple[str, ...]) -> None:
    """Raise StateError unless all these interfaces exist in the current namespace."""
    # Newer kernels accept a chain on a missing interface, and the fault would have no effect.
    for port in ports:
        try:
            socket.if_nametoindex(port)
        except OSError:
            raise StateError(f"hafw-sw has no port {port}; nothing was changed") from None


def _serve(requests: queue.SimpleQueue[_NftRequest | None]) -> None:
    """Execute queued nft requests in the switch's namespace until None is received."""
    nft: Nftables | None = None
    while (request := requests.get()) is not None:
        future = request.future
        try:
            if nft is None:
                enter(namespace_of(SWITCH))
                # libnftables resolves interface names in the calling thread's namespace.
                nft = Nftables()
            _require_ports(request.ports)
            before_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            output = nft.text_cmd(request.commands, "a fault in hafw-sw")
            after_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        except (KernelError, StateError) as error:
            future.set_exception(error)
            continue
        future.set_result((FaultTime(before_ns, after_ns), output))
    if nft is not None:
        nft.close()

"""Sample the replication lag of the gateways on this machine during a drill."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from hafw.base.paths import NodePaths
from hafw.features.drills.charts import Lag
from hafw.runtime.clients.client import LocalClient, Unavailable

EACH_S = 0.025
ASK_S = 0.25


def ms_since(began_ns: int) -> float:
    """Return the milliseconds elapsed since a CLOCK_BOOTTIME value."""
    return (time.clock_gettime_ns(time.CLOCK_BOOTTIME) - began_ns) / 1e6


@contextmanager
def sample_lag(nodes: Iterable[str], group: int, began_ns: int) -> Iterator[dict[str, list[Lag]]]:
    """Poll each node's replication lag while the block runs, and yield the growing sample lists.

    A sample is added only when the value changes. Each node has its own thread, so that a frozen
    node does not delay the others.
    """
    seen: dict[str, list[Lag]] = {node: [] for node in nodes}
    over = threading.Event()

    def watch(node: str) -> None:
        client = LocalClient(NodePaths(node))
        while not over.wait(EACH_S):
            at_ms = ms_since(began_ns)
            answer = client.ask_syncd(ASK_S)
            lag = Lag(at_ms, None, synced=False)
            if not isinstance(answer, Unavailable):
                behind = max((peer.lag_deltas for peer in answer.peers), default=0)
                for own in answer.groups:
                    if own.group == group:
                        synced = own.synced or own.active
                        lag = Lag(ms_since(began_ns), behind, synced, own.holder_id)
            if not seen[node] or seen[node][-1][1:] != lag[1:]:
                seen[node].append(lag)

    threads = [threading.Thread(target=watch, args=(node,), daemon=True) for node in seen]
    for thread in threads:
        thread.start()
    try:
        yield seen
    finally:
        over.set()
        for thread in threads:
            thread.join()

"""The timeline of a drill as one real gateway sees it. Shell; it sends no packet."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from cluster.gate.deadlines import GateReader
from hafw.config.model import ClusterConfig
from hafw.paths import NodePaths
from hafw.report.charts import Span, Timeline
from hafw.report.lag import ms_since, watched_lag

EACH_S = 0.005


@contextmanager
def watched(config: ClusterConfig, node: str, group: int, began_ns: int) -> Iterator[Timeline]:
    """Record this gateway's forwarding rate, gate state and replication lag during the block.

    The yielded timeline is complete after the block, except for its marks. Raises HafwError if the
    node has no gate.
    """
    spans: list[Span] = []
    line = Timeline(f"packets through {node}", [], [], {node: spans}, {})
    over = threading.Event()

    def sample(gate: GateReader) -> None:
        before, was_open = _forwarded(), False
        while not over.wait(EACH_S):
            is_open = gate.read(group).announce_ns > time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            at_ms, count = ms_since(began_ns), _forwarded()
            passed = max(int(at_ms) - len(line.counts), 1)
            line.counts.extend([(count - before) / passed] * passed)
            if is_open:
                spans.append((spans.pop()[0] if was_open else at_ms, at_ms))
            before, was_open = count, is_open

    with (
        closing(GateReader.open(NodePaths(node))) as gate,
        watched_lag([node], group, began_ns) as lag,
    ):
        thread = threading.Thread(target=sample, args=(gate,), daemon=True)
        thread.start()
        try:
            yield line
        finally:
            over.set()
            thread.join()
    line.lag.update(lag)
    others = {at.id: name for name, at in config.nodes.items() if name != node}
    ends = [*(seen.at_ms for seen in lag[node][1:]), len(line.counts)]
    for seen, end in zip(lag[node], ends, strict=False):
        if seen.holder_id in others:
            # The node's own open gate overrides what it last heard about the holder.
            until = min([end, *(start for start, stop in spans if stop > seen.at_ms)])
            if until > seen.at_ms:
                line.heard.setdefault(others[seen.holder_id], []).append((seen.at_ms, until))


def _forwarded() -> int:
    """Return the number of IPv4 and IPv6 packets that the kernel has forwarded so far."""
    names, values = map(str.split, Path("/proc/net/snmp").read_text().splitlines()[:2])
    count = int(values[names.index("ForwDatagrams")])
    with suppress(FileNotFoundError):  # IPv6 is switched off.
        words = Path("/proc/net/snmp6").read_text().split()
        count += int(words[words.index("Ip6OutForwDatagrams") + 1])
    return count

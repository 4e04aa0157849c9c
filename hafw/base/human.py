"""Build and split epochs, and format epochs, durations and lists for people."""

from __future__ import annotations

from collections.abc import Sequence


def make_epoch(era: int, counter: int, node_id: int) -> int:
    """Pack a lease's fencing number: era (24 bits), counter (32) and claiming node (8)."""
    assert 0 <= era < 1 << 24, era
    assert 0 <= counter < 1 << 32, counter
    assert 0 <= node_id < 1 << 8, node_id
    return era << 40 | counter << 8 | node_id


def epoch_era(epoch: int) -> int:
    """Return the era, which is the highest part of a lease epoch."""
    return epoch >> 40


def epoch_counter(epoch: int) -> int:
    """Return the counter that orders the lease epochs within one era."""
    return epoch >> 8 & 0xFFFFFFFF


def epoch_node(epoch: int) -> int:
    """Return the id of the node that claimed the epoch."""
    return epoch & 0xFF


def format_epoch(epoch: int) -> str:
    """Format an epoch as ``era.counter.node``, such as ``3.17.1``, or ``-`` for 0."""
    if epoch == 0:
        return "-"
    return f"{epoch_era(epoch)}.{epoch_counter(epoch)}.{epoch_node(epoch)}"


def format_duration_s(seconds: float | None) -> str:
    """Format a duration as ``0.4 ms``, ``83 ms`` or ``2.1 s``, or ``-`` for None."""
    if seconds is None:
        return "-"
    if abs(seconds) < 0.01:
        return f"{seconds * 1e3:.1f} ms"
    if abs(seconds) < 1:
        return f"{seconds * 1e3:.0f} ms"
    return f"{seconds:.1f} s"


def first_few(items: Sequence[object], most: int = 6) -> str:
    """Join items with commas, shortening a long list to ``a, b, c, d, e and 95 more``."""
    if len(items) <= most:
        return ", ".join(map(str, items))
    shown = items[: most - 1]
    return f"{', '.join(map(str, shown))} and {len(items) - len(shown)} more"


def format_ago_s(seconds: float) -> str:
    """Format an age as ``12 s ago``, ``5 min ago``, ``3 h ago`` or ``4 d ago``."""
    for size, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit} ago"
    return f"{max(0.0, seconds):.0f} s ago"

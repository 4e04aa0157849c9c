"""Detects whether any rule on this node sets conntrack labels (`ct label`). Shell.

The kernel does not report this, and events carry labels only when they change. But a new entry has
room for labels only while some rule in the namespace sets one (nf_ct_labels_ext_add in
nf_conntrack_labels.h). So the probe creates a labelled entry that no packet can match, reads it
back, and deletes it.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from hafw.base.flow import AF_INET, IPPROTO_UDP, IPS_CONFIRMED, FlowEntry, FlowKey, Tuple, inverse
from sync.conntrack.requests import build_create, build_delete
from sync.conntrack.sockets import RequestSocket

_LOCAL = bytes((127, 0, 0, 1))
_ORIG = Tuple(AF_INET, IPPROTO_UDP, _LOCAL, _LOCAL, 9, 9)
_PROBE = FlowEntry(
    FlowKey(0xFFFF, _ORIG), inverse(_ORIG), IPS_CONFIRMED, 1, labels=bytes([1]) + bytes(15)
)
"""A flow to and from the node's own discard port, in the last zone."""
ASK_S = 10.0
"""The interval between probes. Each probe is visible to every listener of conntrack events."""


def probe_labels(requests: RequestSocket) -> bool | None:
    """Return whether new conntrack entries can have labels, by creating a test entry.

    Return None if the table is full. Raises KernelError.
    """
    (code,) = requests.execute([build_create(_PROBE)])
    if code not in (0, errno.EEXIST):
        return None
    entry = requests.get(_PROBE.key)
    requests.execute([build_delete(_PROBE.key)])
    return None if entry is None else entry.labels is not None


class LabelWatch:
    """Caches whether this node sets conntrack labels, and probes again every `ASK_S`."""

    def __init__(self, probe: Callable[[], bool | None]) -> None:
        self._probe = probe
        self._ask_at = 0.0
        self._known = False

    def node_sets_any(self, *, now: float) -> bool:
        """Return True if this node sets conntrack labels, probing again if the answer is old."""
        if now >= self._ask_at:
            self._ask_at = now + ASK_S
            found = self._probe()
            self._known = self._known if found is None else found
        return self._known

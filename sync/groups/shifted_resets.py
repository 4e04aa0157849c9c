"""Repairs the resets that the kernel's SYNPROXY hook has shifted. Shell.

While any `synproxy` rule exists, the hook takes a server's RST for the refusal of a proxied SYN.
It replaces the entry's sequence offset so that the RST leaves with the number after the proxy's
SYN-ACK (`ipv4_synproxy_hook`). The client ignores such a RST. If the RST was a stray one, the
offset also shifts all later data of the server.

That hits every entry with a SYNPROXY extension: proxied flows, and all entries that ctnetlink has
created, so every adopted flow. No rule can hide a packet from the hook. The holder therefore puts
the published offset back, and sends the RST again with the number that it should have had.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from hafw.base.flow import IPS_SEQ_ADJUST, TCP_STATES, FlowEntry, SeqAdj
from sync.conntrack.applier import Applier
from sync.conntrack.operations import SetOffsets
from sync.flows.registry import FlowRegistry

_CLOSE = TCP_STATES.index("CLOSE")
_NO_OFFSET = SeqAdj(0, 0, 0)
_SEQUENCE_SPACE = 1 << 32


def may_be_shifted(entry: FlowEntry) -> bool:
    """Return True if a RST has closed an entry that has sequence offsets."""
    is_reset = entry.tcp is not None and entry.tcp.state == _CLOSE
    return is_reset and bool(entry.status & IPS_SEQ_ADJUST)


class ShiftedResets:
    """Restores the server's sequence offset after a RST, and repeats the RST for the client."""

    def __init__(
        self,
        registry: FlowRegistry,
        applier: Applier,
        send_reset: Callable[[FlowEntry, int], None],
    ) -> None:
        self._registry = registry
        self._applier = applier
        self._send_reset = send_reset

    def repair(self, entry: FlowEntry) -> FlowEntry:
        """Repair an entry that was just looked up, if the hook has changed it, and return it."""
        record = self._registry.get(entry.key)
        if record is None or entry.seqadj is None or not may_be_shifted(entry):
            return entry
        if entry.synproxy is not None and record.rich.seqadj is None:
            return entry  # The offset of its handshake is unknown.
        of_client, shifted = entry.seqadj
        right = _NO_OFFSET if record.rich.seqadj is None else record.rich.seqadj[1]
        # The hook sets both offsets (`nf_ct_seqadj_init`). A helper leaves them different.
        if shifted == right or shifted.before != shifted.after:
            return entry
        offsets = of_client, right
        self._applier.apply([SetOffsets(entry.key, offsets)])
        proxy_isn = 0 if entry.synproxy is None else entry.synproxy.isn
        sent_seq = proxy_isn + 1 - shifted.after
        seq = (sent_seq + right.after) % _SEQUENCE_SPACE
        self._send_reset(entry, seq)
        return replace(entry, seqadj=offsets)

"""The classic BPF filter that drops unneeded conntrack events before they are queued. Pure.

The filter drops two kinds of event:

* Echoes of hafw-syncd's own requests, whose nlmsg_pid is the port of the request socket. Each
  applied delta causes an event, so a follower would otherwise read as much as it writes.
* Events of a TCP or SCTP flow that is not ASSURED. Such a flow is never published
  (`sync.groups.publisher`), so a SYN flood costs hafw-syncd nothing. No event of a published flow
  is lost, because the kernel never clears ASSURED. The NEW of a reused tuple is dropped too, but
  the DESTROY of the old flow precedes it.

Everything else passes, including messages that the filter cannot parse. BPF loads in network byte
order, while netlink headers are in host order. Attributes are found with the extensions
bpf_skb_get_nlattr and bpf_skb_get_nlattr_nest (net/core/filter.c).
"""

from __future__ import annotations

import struct

from hafw.flow import IPPROTO_SCTP, IPPROTO_TCP, IPS_ASSURED
from hafw.kernel.socket_filter import Line, assemble
from sync.conntrack import attributes as nl

# linux/bpf_common.h and linux/filter.h
_LD_WORD = 0x20
_LD_HALF = 0x28
_LD_WORD_X = 0x40
_LD_BYTE_X = 0x50
_LD_IMM = 0x00
_LDX_IMM = 0x01
_TAX = 0x07
_JEQ = 0x15
_JSET = 0x45
_NLATTR = 0xFFFFF000 + 12
_NLATTR_NEST = 0xFFFFF000 + 16
_TYPE_AT = 4
_PORT_AT = 12


def event_filter(own_port: int) -> bytes:
    """Assemble the filter that drops echoes of `own_port` and unassured TCP and SCTP flows."""
    seen_status = [*_attribute(nl.CTA_STATUS), (_TAX, "", "", 0), (_LD_WORD_X, "", "", 4)]
    seen_proto = [
        *_attribute(nl.CTA_TUPLE_ORIG),
        *_inner(nl.CTA_TUPLE_PROTO),
        *_inner(nl.CTA_PROTO_NUM),
        (_TAX, "", "", 0),
        (_LD_BYTE_X, "", "", 4),
    ]
    return assemble(
        [
            (_LD_WORD, "", "", _PORT_AT),
            (_JEQ, "drop", "", _swapped("=I", own_port)),
            (_LD_HALF, "", "", _TYPE_AT),
            (_JEQ, "flow", "", _swapped("=H", nl.CT_NEW)),
            (_JEQ, "flow", "pass", _swapped("=H", nl.CT_DELETE)),
            "flow",
            *seen_status,
            (_JSET, "pass", "", IPS_ASSURED),
            *seen_proto,
            (_JEQ, "drop", "", IPPROTO_TCP),
            (_JEQ, "drop", "pass", IPPROTO_SCTP),
        ]
    )


def _swapped(host: str, value: int) -> int:
    """Return the number that a big-endian BPF load reads where the host has written `value`."""
    return int.from_bytes(struct.pack(host, value), "big")


def _attribute(kind: int) -> list[Line]:
    """Return instructions that load an attribute's offset into A. A message without it passes."""
    return [
        (_LD_IMM, "", "", nl.HEADER_BYTES),
        (_LDX_IMM, "", "", kind),
        (_LD_WORD, "", "", _NLATTR),
        (_JEQ, "pass", "", 0),
    ]


def _inner(kind: int) -> list[Line]:
    """Return instructions that load into A the offset of an attribute inside the nest at A."""
    return [(_LDX_IMM, "", "", kind), (_LD_WORD, "", "", _NLATTR_NEST), (_JEQ, "pass", "", 0)]

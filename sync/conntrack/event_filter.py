"""The classic BPF filter that drops unneeded conntrack events before they are queued. Pure.

The filter drops three kinds of event:

* Echoes of hafw-syncd's own requests, whose nlmsg_pid is the port of the request socket. Each
  applied delta causes an event, so a follower would otherwise read as much as it writes.
* Events of a TCP or SCTP flow that is not ASSURED. Such a flow is never published
  (`sync.groups.publisher`), so a SYN flood costs hafw-syncd nothing. No event of a published flow
  is lost, because the kernel never clears ASSURED. The NEW of a reused tuple is dropped too, but
  the DESTROY of the old flow precedes it.
* While flows are postponed (`sync.groups.postponed`), the NEW events of unanswered flows. A sample
  passes, which shows when the flood ends. Their DESTROY events must pass, because the filter
  cannot tell which flows were published before.

Everything else passes, including messages that the filter cannot parse. BPF loads in network byte
order, while netlink headers are in host order. Attributes are found with the extensions
bpf_skb_get_nlattr and bpf_skb_get_nlattr_nest (net/core/filter.c).
"""

from __future__ import annotations

import struct
from collections.abc import Collection

from hafw.base.flow import (
    GROUP_SHIFT,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    IPS_EXPECTED,
    IPS_SEEN_REPLY,
)
from hafw.kernel.socket_filter import Line, Op, assemble
from sync.conntrack import attributes as nl

SAMPLE_EVERY = 64
"""A flow belongs to the sample if its id, which is a keyed hash, is a multiple of this."""

# linux/bpf_common.h and linux/filter.h
_NLATTR = 0xFFFFF000 + 12
_NLATTR_NEST = 0xFFFFF000 + 16
_TYPE_AT = 4
_FLAGS_AT = 6
_PORT_AT = 12


def event_filter(own_port: int, postponing: Collection[int] = ()) -> bytes:
    """Assemble the filter that drops echoes of `own_port` and unassured TCP and SCTP flows.

    It also drops the new, unanswered flows of the groups in `postponing`.
    """
    seen_proto = [
        *_attribute(nl.CTA_TUPLE_ORIG),
        *_inner(nl.CTA_TUPLE_PROTO),
        *_inner(nl.CTA_PROTO_NUM),
        (Op.COPY_TO_X, "", "", 0),
        (Op.LOAD_BYTE_AT_X, "", "", 4),
    ]
    return assemble(
        [
            (Op.LOAD_WORD, "", "", _PORT_AT),
            (Op.IF_EQUAL, "drop", "", _swapped("=I", own_port)),
            (Op.LOAD_HALF, "", "", _TYPE_AT),
            (Op.IF_EQUAL, "flow", "", _swapped("=H", nl.CT_NEW)),
            (Op.IF_EQUAL, "flow", "pass", _swapped("=H", nl.CT_DELETE)),
            "flow",
            *_word(nl.CTA_STATUS),
            (Op.IF_ANY_BIT, "pass", "", IPS_ASSURED),
            *seen_proto,
            (Op.IF_EQUAL, "drop", "", IPPROTO_TCP),
            (Op.IF_EQUAL, "drop", "", IPPROTO_SCTP),
            *(_drop_unanswered(postponing) if postponing else ()),
        ]
    )


def _drop_unanswered(groups: Collection[int]) -> list[Line | str]:
    """Return instructions that drop the NEW event of a flow that these groups postpone."""
    *others, last = sorted(groups)
    return [
        (Op.LOAD_HALF, "", "", _FLAGS_AT),
        (Op.IF_ANY_BIT, "", "pass", _swapped("=H", nl.NLM_F_CREATE)),
        *_word(nl.CTA_STATUS),
        (Op.IF_ANY_BIT, "pass", "", IPS_SEEN_REPLY | IPS_EXPECTED),
        *_word(nl.CTA_ID),
        (Op.IF_ANY_BIT, "", "pass", SAMPLE_EVERY - 1),
        *_word(nl.CTA_MARK),
        (Op.SHIFT_RIGHT, "", "", GROUP_SHIFT),
        *[(Op.IF_EQUAL, "drop", "", group) for group in others],
        (Op.IF_EQUAL, "drop", "pass", last),
    ]


def _swapped(host: str, value: int) -> int:
    """Return the number that a big-endian BPF load reads where the host has written `value`."""
    return int.from_bytes(struct.pack(host, value), "big")


def _word(kind: int) -> list[Line]:
    """Return instructions that load a 32-bit attribute into A. A message without it passes."""
    return [*_attribute(kind), (Op.COPY_TO_X, "", "", 0), (Op.LOAD_WORD_AT_X, "", "", 4)]


def _attribute(kind: int) -> list[Line]:
    """Return instructions that load an attribute's offset into A. A message without it passes."""
    return [
        (Op.LOAD_CONSTANT, "", "", nl.HEADER_BYTES),
        (Op.SET_X, "", "", kind),
        (Op.LOAD_WORD, "", "", _NLATTR),
        (Op.IF_EQUAL, "pass", "", 0),
    ]


def _inner(kind: int) -> list[Line]:
    """Return instructions that load into A the offset of an attribute inside the nest at A."""
    return [
        (Op.SET_X, "", "", kind),
        (Op.LOAD_WORD, "", "", _NLATTR_NEST),
        (Op.IF_EQUAL, "pass", "", 0),
    ]

"""Select the conntrack events that the kernel reports to hafw-syncd (`ct event set`). Pure.

Each event costs the kernel and syncd 1 to 3 us, and a TCP connection without a mask causes seven
or eight. Only a packet with SYN, FIN or RST changes the mask of a TCP flow; other packets pass one
comparison.

================== ===================== ====================================================
packet             mask                  effect
================== ===================== ====================================================
first              assured               An unanswered SYN causes no event.
SYN, ACK           `ESTABLISHED_EVENTS`  Reports ASSURED (with state and windows) and the end.
SYN, FIN or RST    adds protoinfo        Reports each closing state; otherwise the replica of
of an assured flow                       a closed flow would stay for days. Also reports a
                                         reopened connection, which changes the old entry in
                                         place (`nf_conntrack_tcp_packet`).
================== ===================== ====================================================

An SCTP endpoint that restarts uses new verification tags, and the kernel stores them in the old
entry without an event (`nf_conntrack_sctp_packet`). The packets that complete such a change
therefore flip a bit of the ct mark twice, which triggers an event (`nft_ct_set_eval`).

UDP, ICMP and other protocols keep the kernel's default mask (all events). So do entries created
through ctnetlink: an adopted TCP flow is already assured and has only its closing states, marks
and end left to report. Local flows report nothing. With `accounting`, every forwarded flow reports
its end; the `required` arguments carry such mandatory events.

The mask is not replicated. Data connections of helpers begin as `related`, not `new`. An ICMP
error is `related` too, but to a confirmed flow.
"""

from __future__ import annotations

from hafw.base.flow import CHOSEN_SHIFT, GROUP_MASK
from hafw.policy.compiler.expressions import (
    Expression,
    TableWriter,
    ct_mark_is,
    ct_not_confirmed,
    ct_state,
    ct_status_has,
    event_set,
    jump,
    mark_flip,
    meta,
    payload_bits,
    tcp_flags,
)

CHAIN = "tcp_ends"
TAGS_CHAIN = "sctp_tags"
ESTABLISHED_EVENTS = ("destroy", "reply", "assured", "helper", "mark", "seqadj", "label")
"""The events reported for a replicated flow: its end, and whatever can change during its life."""

_NEW_TAGS = (4, 5, 11)
"""SCTP chunk types HEARTBEAT, HEARTBEAT ACK (a new path) and COOKIE ACK: RFC 9260, 3.2."""
_TCP_ESTABLISHED = tuple(name for name in ESTABLISHED_EVENTS if name != "reply")


def tcp_mask_jump() -> list[Expression]:
    """Return the rule that sends TCP packets with SYN, FIN or RST to the event mask chain."""
    return [tcp_flags(("fin", "syn", "rst"), (), "!="), jump(CHAIN)]


def initial_tcp_mask(*required: str) -> list[Expression]:
    """Return the rule that sets the initial event mask of a TCP flow that begins in output."""
    return [meta("l4proto", "tcp"), event_set("assured", *required)]


def sctp_tags_jump() -> list[Expression]:
    """Return the rule that sends SCTP packets to the chain that reports changed tags."""
    return [meta("l4proto", "sctp"), jump(TAGS_CHAIN)]


def add_event_mask_chains(table: TableWriter, *required: str) -> None:
    """Add the chains that set the conntrack event masks of TCP flows and report SCTP tags."""
    table.chain(CHAIN)
    ours = ct_mark_is(GROUP_MASK, 0, "!=")
    table.rule(CHAIN, ct_not_confirmed(), ours, event_set("assured", *required))
    table.rule(
        CHAIN,
        tcp_flags(("syn", "ack"), ("syn", "ack")),
        ct_state("established"),
        ours,
        event_set(*_TCP_ESTABLISHED),
    )
    table.rule(CHAIN, ct_status_has("assured"), ours, event_set(*_TCP_ESTABLISHED, "protoinfo"))

    flipped = mark_flip(1 << CHOSEN_SHIFT)
    table.chain(TAGS_CHAIN)
    # These chunks always come first in their packet, after the 12-byte header.
    for chunk in _NEW_TAGS:
        first = payload_bits("th", 96, 8, chunk)
        table.rule(TAGS_CHAIN, first, ct_status_has("assured"), ours, flipped, flipped)


def disable_local_events(*required: str) -> list[Expression]:
    """Return the rule that disables all events but `required` for new flows without a group."""
    return [ct_mark_is(GROUP_MASK, 0), ct_state("new"), event_set(*required)]

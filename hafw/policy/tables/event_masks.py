"""Which conntrack events of a flow become messages to syncd: `ct event set`, part of hafw_policy.
Pure.

Every message costs the kernel and syncd 1 to 3 us, and a TCP connection without a mask makes seven
or eight. Only a packet with SYN, FIN or RST changes the mask of a TCP flow; all others pass one
comparison:

================== ============================ ============================================
packet             mask                         so that
================== ============================ ============================================
first              assured                      nothing is said before there is something to
                                                replicate; a SYN without an answer says
                                                nothing, ever
SYN, ACK           `ESTABLISHED_EVENTS`         ASSURED (with the state and the windows) and the
                                                end are said
SYN, FIN or RST    and protoinfo                each closing state is said: else the replica of a
of an assured flow                              closed flow would stay for days. And so is its
                                                opening anew: a SYN after a RST of the other side,
                                                or one that the server answers although the entry
                                                is open, changes the old entry in place
                                                (`nf_conntrack_tcp_packet`)
================== ============================ ============================================

An SCTP endpoint that restarts makes its association anew with other verification tags, and the
kernel takes these into the old entry without a word (`nf_conntrack_sctp_packet`). So the packets
that end such a change have the flow said once more: its mark is changed and is what it was, which
is an event (`nft_ct_set_eval`), sent at the end of the packet's way.

UDP, ICMP and the rest keep the mask that the kernel gives (everything: new, reply, assured,
destroy). So do entries that were made by ctnetlink: an adopted TCP flow is assured already, has no
event left but the closing states, marks and its end, and so needs no mask. Flows of the node
itself are silent. With `accounting` the end of every forwarded flow is `told`.

The mask belongs to this kernel's entry alone; it is not replicated. Related flows (data
connections of helpers) begin `related`, not `new`. An ICMP error is `related` too, but to a
confirmed flow.
"""

from __future__ import annotations

from hafw.flow import CHOSEN_SHIFT, GROUP_MASK
from hafw.policy.tables.expressions import (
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

CHAIN, TAGS_CHAIN = "tcp_ends", "sctp_tags"
ESTABLISHED_EVENTS = ("destroy", "reply", "assured", "helper", "mark", "seqadj", "label")
"""What is said of a published flow at any time: its end, and what may change in its life."""

_NEW_TAGS = (4, 5, 11)
"""HEARTBEAT and its answer (another path of the association) and COOKIE ACK: RFC 9260, 3.2."""
_TCP_ESTABLISHED = tuple(name for name in ESTABLISHED_EVENTS if name != "reply")


def at_ends() -> list[Expression]:
    """The rule of chain forward that every TCP packet meets."""
    return [tcp_flags(("fin", "syn", "rst"), (), "!="), jump(CHAIN)]


def first_mask(*told: str) -> list[Expression]:
    """Of a TCP flow that does not begin in chain first_packets."""
    return [meta("l4proto", "tcp"), event_set("assured", *told)]


def at_tags() -> list[Expression]:
    """The rule of chain forward for SCTP."""
    return [meta("l4proto", "sctp"), jump(TAGS_CHAIN)]


def mask_chain(table: TableWriter, *told: str) -> None:
    """The chains for TCP packets with SYN, FIN or RST, and for SCTP."""
    table.chain(CHAIN)
    ours = ct_mark_is(GROUP_MASK, 0, "!=")
    table.rule(CHAIN, ct_not_confirmed(), ours, event_set("assured", *told))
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
    for chunk in _NEW_TAGS:  # Always the first of its packet, behind a header of 12 bytes.
        first = payload_bits("th", 96, 8, chunk)
        table.rule(TAGS_CHAIN, first, ct_status_has("assured"), ours, flipped, flipped)


def silence(*told: str) -> list[Expression]:
    """No event of a flow of the node itself."""
    return [ct_state("new"), ct_mark_is(GROUP_MASK, 0), event_set(*told)]

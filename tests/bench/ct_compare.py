"""An independent check of replication: read two conntrack tables with pyroute2 and compare them.

The reader deliberately shares no parser with `sync.conntrack`, so that one bug cannot hide itself.

The comparison covers both tuples (and so NAT), zone, helper, mark, labels, sequence adjustment,
window scales, TCP and SCTP state, verification tags, synproxy and all status bits. It ignores the
TCP flags BE_LIBERAL (0x08) and MAXACK_SET (0x20). A replica must not have DATA_UNACKNOWLEDGED
(0x10), and must have CLOSE_INIT (0x04) once the flow has ended. `timeout_problem` checks timeouts.

Flows of no group, and TCP or SCTP flows that were never ASSURED, must have no replica.
"""

from __future__ import annotations

import errno
import struct
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pyroute2.netlink import nla
from pyroute2.netlink.nfnetlink.nfctsocket import nfct_msg

from hafw.base.errors import KernelError
from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    SENTINELS,
    TCP_FLAG_CLOSE_INIT,
    TCP_OVER,
    mark_group,
)
from hafw.kernel import netlink, uapi
from hafw.lab.namespaces import call_in
from tests.bench.harness import Progress

TCP_FLAGS_COMPARED = 0xFF & ~(0x08 | 0x20)
_UNACKNOWLEDGED = 0x10
_RECHECK = 0x40
"""A new holder sets this flag on its own entries. A replica must not have it."""
TIMEOUT_SLACK_S = 3
"""Timeouts are whole seconds, and the two tables are not read at the same moment."""
AGAIN_AFTER_S = 1.0
EXAMPLES_MAX = 5
_SENTINELS = [
    key.orig.src + netlink.attribute(kind, key.orig.dst)
    for key, kind in (
        (SENTINELS[AF_INET], uapi.CTA_IP_V4_DST),
        (SENTINELS[AF_INET6], uapi.CTA_IP_V6_DST),
    )
]
"""The addresses of hafw's sentinel entries, as they appear in a netlink message."""


class EntryMessage(nfct_msg):  # type: ignore[misc]  # pyroute2 has no types
    """A pyroute2 message class for conntrack entries (linux/netfilter/nfnetlink_conntrack.h).

    It corrects two attributes that pyroute2 maps wrongly: CTA_HELP is nested, not text, and
    CTA_LABELS has no fixed size.
    """

    nla_map = tuple(
        {"CTA_HELP": ("CTA_HELP", "cta_help"), "CTA_LABELS": ("CTA_LABELS", "cdata")}.get(
            name, (name, kind)
        )
        for name, kind in nfct_msg.nla_map
    )

    class cta_help(nla):  # type: ignore[misc]  # noqa: N801 - pyroute2 finds it by this name
        """The ctnetlink attribute CTA_HELP, which names an entry's conntrack helper."""

        nla_map = (("CTA_HELP_UNSPEC", "none"), ("CTA_HELP_NAME", "asciiz"))


class ComparedEntry(NamedTuple):
    """The fields of a conntrack entry that are compared between owner and replica."""

    reply: tuple[Any, ...]
    status: int
    mark: int
    tcp_state: int | None
    wscale: tuple[int, int] | None
    tcp_flags: tuple[int, int] | None
    helper: str | None
    labels: bytes | None
    seqadj: tuple[Any, ...] | None
    synproxy: tuple[Any, ...] | None
    sctp: tuple[Any, ...] | None
    timeout_s: int


Key = tuple[Any, ...]
"""The zone, followed by the fields of the original tuple."""
_FIELDS = [name for name in ComparedEntry._fields if name != "timeout_s"]


def read_raw_entries(space: str) -> list[bytes]:
    """Dump a namespace's conntrack table as undecoded netlink messages. Raise KernelError on
    failure.

    Decoding is left for later, so that two live tables can be read at almost the same moment.
    """
    return call_in(space, lambda: list(_dump()))


def decode_table(messages: list[bytes]) -> dict[Key, ComparedEntry]:
    """Decode dumped conntrack messages with pyroute2, which takes some 0.1 ms per entry."""
    return dict(_decoded(message) for message in messages)


def raw_tuples(space: str) -> set[bytes]:
    """Return the undecoded original and reply tuples of a namespace's conntrack entries, without
    hafw's sentinels.

    This is enough to count missing entries, and a hundred times faster than decoding.
    """
    found = {_both_tuples(message) for message in read_raw_entries(space)}
    return {both for both in found if not any(source in both for source in _SENTINELS)}


def _both_tuples(message: bytes) -> bytes:
    """Return the bytes of the original and reply tuple attributes of a conntrack message."""
    # ctnetlink_fill_info: CTA_TUPLE_ORIG, then CTA_TUPLE_REPLY, then all else.
    (first,) = struct.unpack_from("=H", message, 20)
    (second,) = struct.unpack_from("=H", message, 20 + first)
    return message[20 : 20 + first + second]


def _dump() -> Iterator[bytes]:
    """Yield one netlink message for each conntrack entry of the current namespace."""
    get = netlink.CTNETLINK | uapi.IPCTNL_MSG_CT_GET
    try:
        with netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=10) as sock:
            for received in netlink.dump_datagrams(sock, get, netlink.nfgenmsg()):
                yield from (netlink.message(kind, 0, body) for kind, body in received)
    except OSError as error:
        code = error.errno or errno.ETIMEDOUT
        raise KernelError(code, "a dump", "the conntrack table") from None


def _decoded(data: bytes) -> tuple[Key, ComparedEntry]:
    """Decode one conntrack message into its key and the fields to compare."""
    message = EntryMessage(data)
    message.decode()
    get = message.get_attr
    info = get("CTA_PROTOINFO")
    tcp = None if info is None else info.get_attr("CTA_PROTOINFO_TCP")
    state = wscale = flags = None
    if tcp is not None:
        state = tcp.get_attr("CTA_PROTOINFO_TCP_STATE")
        wscale = _pair(tcp, "CTA_PROTOINFO_TCP_WSCALE_")
        both = _pair(tcp, "CTA_PROTOINFO_TCP_FLAGS_")
        flags = (both[0][0] & TCP_FLAGS_COMPARED, both[1][0] & TCP_FLAGS_COMPARED)
    helper = get("CTA_HELP")
    labels = get("CTA_LABELS")
    seqadj = (_values(get("CTA_SEQ_ADJ_ORIG")), _values(get("CTA_SEQ_ADJ_REPLY")))
    synproxy = _values(get("CTA_SYNPROXY"))
    seen = ComparedEntry(
        _tuple(get("CTA_TUPLE_REPLY")),
        get("CTA_STATUS"),
        get("CTA_MARK") or 0,
        state,
        wscale,
        flags,
        None if helper is None else helper.get_attr("CTA_HELP_NAME"),
        labels if labels is not None and any(labels) else None,
        seqadj if any(seqadj) else None,
        synproxy,
        None if info is None else _values(info.get_attr("CTA_PROTOINFO_SCTP")),
        # The kernel omits the timeout of an entry that is about to expire.
        get("CTA_TIMEOUT") or 0,
    )
    return (get("CTA_ZONE") or 0, *_tuple(get("CTA_TUPLE_ORIG"))), seen


def _pair(tcp: Any, prefix: str) -> tuple[Any, Any]:
    """Return the ORIGINAL and REPLY values of a TCP attribute."""
    return tcp.get_attr(f"{prefix}ORIGINAL"), tcp.get_attr(f"{prefix}REPLY")


def _values(nest: Any) -> tuple[Any, ...] | None:
    """Return the values of a nested attribute, or None if it is absent or all zero.

    Entries created by ctnetlink have zeroed extensions that entries created by packets lack.
    """
    values = () if nest is None else tuple(attr[1] for attr in nest["attrs"])
    return values if any(values) else None


def _tuple(value: Any) -> tuple[Any, ...]:
    """Flatten a nested conntrack tuple attribute into its addresses, protocol and ports."""
    return tuple(
        attr[1] for part in value["attrs"] if hasattr(part[1], "get_attr") for attr in
        part[1]["attrs"]
    )  # fmt: skip


def timeout_problem(
    owner_s: int,
    replica_s: int,
    hold_s: int,
    apart_s: float,
    *,
    refreshed_s: float = 0.0,
    sends: bool = False,
) -> str:
    """Describe what is wrong with a replica's timeout, or return "" if it is acceptable.

    The timeout must be at least the owner's, and at most the greater of the owner's and `hold_s`.
    `apart_s` is the time between reading the two tables. `refreshed_s` is the time since the flow
    was last replicated, during which packets may have refreshed the owner's timer without an
    event.

    The timeout of a flow that `sends` also changes its length without an event
    (nf_conntrack_proto_tcp.c: 300 s with unacknowledged data, 5 days otherwise), so its replica
    only has to outlive the next refresh.
    """
    slack = TIMEOUT_SLACK_S + abs(apart_s)
    if replica_s < (min(owner_s, hold_s) if sends else owner_s) - slack - refreshed_s:
        return "timeout below the owner's"
    if replica_s > max(owner_s, hold_s) + slack:
        return "timeout above owner and hold"
    return ""


@dataclass(slots=True)
class TableComparison:
    """The differences between two conntrack tables, counted by field, with a few examples of
    each.
    """

    owner: int = 0
    """The number of the owner's flows that should have a replica."""
    not_worth: int = 0
    """The number of the owner's flows that should have no replica."""
    replica: int = 0
    differences: Counter[str] = field(default_factory=Counter)
    examples: dict[str, list[str]] = field(default_factory=dict)
    keys: set[tuple[str, Key]] = field(default_factory=set)

    def note(self, what: str, key: Key, text: str) -> None:
        """Record that the entry `key` differs in `what`, with `text` as an example."""
        self.differences[what] += 1
        self.keys.add((what, key))
        shown = self.examples.setdefault(what, [])
        if len(shown) < EXAMPLES_MAX:
            shown.append(f"{key}: {text}")


def needs_replica(key: Key, seen: ComparedEntry) -> bool:
    """Return True if a flow must be replicated: it belongs to a group and, for TCP and SCTP, is
    ASSURED.
    """
    early = key[3] in (IPPROTO_TCP, IPPROTO_SCTP) and not seen.status & IPS_ASSURED
    return mark_group(seen.mark) != 0 and not early


def compare_tables(
    owner: dict[Key, ComparedEntry],
    replica: dict[Key, ComparedEntry],
    *,
    hold_s: int,
    apart_s: float = 0.0,
    sender: str = "",
    refreshed_s: float = 0.0,
) -> TableComparison:
    """Compare two decoded conntrack tables entry by entry. Entries that the owner has are removed
    from `replica`.
    """
    result = TableComparison(replica=len(replica))
    for key, owner_entry in owner.items():
        replica_entry = replica.pop(key, None)
        if not needs_replica(key, owner_entry):
            result.not_worth += 1
            if replica_entry is not None and mark_group(replica_entry.mark):
                result.note("needless", key, f"replica {replica_entry}")
            continue
        result.owner += 1
        if replica_entry is None:
            result.note("missing", key, f"owner {owner_entry}")
            continue
        if owner_entry.tcp_flags is not None:
            first, second = owner_entry.tcp_flags
            more = TCP_FLAG_CLOSE_INIT if owner_entry.tcp_state in TCP_OVER else 0
            first, second = (
                (flags & ~(_UNACKNOWLEDGED | _RECHECK)) | more for flags in (first, second)
            )
            owner_entry = owner_entry._replace(tcp_flags=(first, second))
        for name in _FIELDS:
            owner_value = getattr(owner_entry, name)
            other = getattr(replica_entry, name)
            if owner_value != other:
                result.note(name, key, f"owner {owner_value}, replica {other}")
        sends = key[1] == sender
        problem = timeout_problem(
            owner_entry.timeout_s,
            replica_entry.timeout_s,
            hold_s,
            apart_s,
            refreshed_s=refreshed_s if sends else 0.0,
            sends=sends,
        )
        if problem:
            result.note(
                problem,
                key,
                f"owner {owner_entry.timeout_s} s, replica {replica_entry.timeout_s} s",
            )
    for key, replica_entry in replica.items():
        if mark_group(replica_entry.mark):
            result.note("left over", key, f"replica {replica_entry}")
    return result


def compare_namespaces(
    owner: str,
    replica: str,
    *,
    hold_s: int,
    sender: str = "",
    refreshed_s: float = 0.0,
    say: Progress = lambda _text: None,
) -> TableComparison:
    """Read and compare the conntrack tables of two namespaces.

    If anything differs, both are read again and only lasting differences are kept. The tables must
    be idle, except for expiry and for the flows of the host `sender`, whose packets may have
    refreshed their timers for up to `refreshed_s`.
    """

    def once() -> TableComparison:
        say("reading both tables")
        begun = time.monotonic()
        owner_entries = read_raw_entries(owner)
        replica_entries = read_raw_entries(replica)
        apart_s = time.monotonic() - begun
        say(f"decoding {len(owner_entries) + len(replica_entries):,} entries")
        return compare_tables(
            decode_table(owner_entries),
            decode_table(replica_entries),
            hold_s=hold_s,
            apart_s=apart_s,
            sender=sender,
            refreshed_s=refreshed_s,
        )

    begun = time.monotonic()
    first = once()
    if not first.keys:
        return first
    time.sleep(AGAIN_AFTER_S)
    refreshed_s += time.monotonic() - begun
    second = once()
    lasting = TableComparison(second.owner, second.not_worth, second.replica)
    lasting.keys = first.keys & second.keys
    lasting.differences = Counter(what for what, _key in lasting.keys)
    lasting.examples = {what: second.examples[what] for what in lasting.differences}
    return lasting

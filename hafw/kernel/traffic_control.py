"""Find the qdiscs, tc filters and tcx programs that would notice the fast path. Shell.

A fast packet skips the rest of tc ingress on the interface where it arrives. It passes all of tc
egress, but without a conntrack entry or a route. Only what is listed here needs neither.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from hafw.kernel import bpf, uapi
from hafw.kernel.netlink import attributes, dump, each_attribute, host_number, text

_TCMSG = struct.Struct("=4xIII4x")
"""Interface index, handle, parent."""
_INGRESS = 0xFFFF0000 | uapi.TC_H_MIN_INGRESS
_EGRESS = 0xFFFF0000 | uapi.TC_H_MIN_EGRESS
_HARMLESS_QDISCS = {
    "bfifo", "cake", "codel", "drr", "ets", "fq", "fq_codel", "fq_pie", "hfsc", "htb", "mq",
    "mqprio", "multiq", "netem", "noop", "noqueue", "pfifo", "pfifo_fast", "pfifo_head_drop",
    "pie", "prio", "qfq", "red", "sfq", "tbf",
}  # fmt: skip
_FILTERS_ON_CLASSES = {"hfsc", "htb"}
_HARMLESS_FILTERS = {
    "flower": uapi.TCA_FLOWER_ACT,
    "fw": uapi.TCA_FW_ACT,
    "matchall": uapi.TCA_MATCHALL_ACT,
    "u32": uapi.TCA_U32_ACT,
}
"""The attribute that has each classifier's actions."""
_FLOWER_CT_KEYS = range(uapi.TCA_FLOWER_KEY_CT_STATE, uapi.TCA_FLOWER_KEY_CT_LABELS_MASK + 1)
_HARMLESS_ACTIONS = {"csum", "gact", "pedit", "police", "skbedit", "vlan"}
_OWN_PROGRAMS = "hafw_"


class _TcObject(NamedTuple):
    """A qdisc, class or filter."""

    ifindex: int
    handle: int
    kind: str
    options: bytes


def _dump(request: int, ifindex: int = 0, parent: int = 0) -> Iterator[_TcObject]:
    """Yield all qdiscs, the classes of an interface, or the filters of one parent."""
    for _, body in dump(uapi.NETLINK_ROUTE, request, _TCMSG.pack(ifindex, 0, parent), "tc"):
        index, handle, _ = _TCMSG.unpack_from(body)
        found = attributes(body[_TCMSG.size :])
        yield _TcObject(
            index, handle, text(found[uapi.TCA_KIND]), found.get(uapi.TCA_OPTIONS, b"")
        )


class TrafficControl:
    """The tc objects of the calling thread's network namespace. Raises KernelError."""

    def __init__(self) -> None:
        self._qdiscs: defaultdict[int, list[_TcObject]] = defaultdict(list)
        for qdisc in _dump(uapi.RTM_GETQDISC):
            self._qdiscs[qdisc.ifindex].append(qdisc)

    def ingress_obstacles(self, ifindex: int, name: str) -> Iterator[str]:
        """Describe what a packet would skip if it took the fast path from this interface."""
        yield from _foreign_programs(ifindex, bpf.TCX_INGRESS, name)
        if any(qdisc.kind in ("clsact", "ingress") for qdisc in self._qdiscs[ifindex]):
            for tc_filter in _dump(uapi.RTM_GETTFILTER, ifindex, _INGRESS):
                yield f"the tc filter {tc_filter.kind}"

    def egress_obstacles(self, ifindex: int, name: str) -> Iterator[str]:
        """Describe what may need the entry or route of a packet that leaves by this interface."""
        yield from _foreign_programs(ifindex, bpf.TCX_EGRESS, name)
        parents = set()
        for _, handle, kind, options in self._qdiscs[ifindex]:
            if kind == "clsact":
                parents.add(_EGRESS)
            elif kind == "cake" and host_number(attributes(options).get(uapi.TCA_CAKE_NAT)):
                yield "the qdisc cake with the option nat"
            elif kind in _HARMLESS_QDISCS:
                parents.add(handle)
            elif kind != "ingress":
                yield f"the qdisc {kind}"
        if any(qdisc.kind in _FILTERS_ON_CLASSES for qdisc in self._qdiscs[ifindex]):
            classes = _dump(uapi.RTM_GETTCLASS, ifindex)
            parents |= {handle for _, handle, kind, _ in classes if kind in _FILTERS_ON_CLASSES}
        for parent in sorted(parents):
            for tc_filter in _dump(uapi.RTM_GETTFILTER, ifindex, parent):
                yield from _filter_obstacles(tc_filter)


def _filter_obstacles(tc_filter: _TcObject) -> Iterator[str]:
    """Describe the parts of an egress filter that are not known to be harmless."""
    kind = tc_filter.kind
    options = attributes(tc_filter.options)
    if kind not in _HARMLESS_FILTERS or (kind == "flower" and options.keys() & _FLOWER_CT_KEYS):
        yield f"the tc filter {kind}"
        return
    for _, action in each_attribute(options.get(_HARMLESS_FILTERS[kind], b"")):
        name = text(attributes(action)[uapi.TCA_ACT_KIND])
        if name not in _HARMLESS_ACTIONS:
            yield f"the tc action {name}"


def _foreign_programs(ifindex: int, hook: int, name: str) -> Iterator[str]:
    """Describe the programs on a tcx hook that are not hafw's."""
    for program_id, _ in bpf.query_tcx(ifindex, hook, name):
        program = bpf.program_by_id(program_id)
        if program and not program.name.startswith(_OWN_PROGRAMS):
            yield f"the BPF program {program.name or program_id}"

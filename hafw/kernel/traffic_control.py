"""Find the shapers, and the qdiscs, filters and programs that would notice the fast path. Shell.

A fast packet skips the rest of tc ingress on the interface where it arrives. It passes all of tc
egress, but without a conntrack entry or a route. Only what is listed here needs neither.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from hafw.kernel import bpf, uapi
from hafw.kernel.netlink import attributes, dump, each_attribute, host_number, text

SHAPER = 0x4841
"""The major number of hafw's own qdiscs, and the priority of its filters."""
_TCMSG = struct.Struct("=4xIIII")
"""Interface index, handle, parent, and a filter's priority with its protocol."""
_RATE_SPEC = struct.Struct("=8xI")
"""The bytes per second in struct tc_ratespec."""
_MIRRED = struct.Struct("=24xI")
"""The interface index in struct tc_mirred."""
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
    priority: int

    @property
    def rate(self) -> int:
        """The bytes per second of cake, tbf or a class of htb. It is 0 for all others."""
        if self.kind == "cake":
            return host_number(attributes(self.options).get(uapi.TCA_CAKE_BASE_RATE64))
        key = {"tbf": uapi.TCA_TBF_PARMS, "htb": uapi.TCA_HTB_PARMS}.get(self.kind)
        parameters = attributes(self.options).get(key) if key else None
        return _RATE_SPEC.unpack_from(parameters)[0] if parameters else 0


class OwnShaper(NamedTuple):
    """What one interface has of hafw's shapers."""

    rate: int | None = None
    """The bytes per second of hafw's qdisc, or None without one."""
    redirects_to: str | None = None
    """The target of hafw's ingress filter: None without a filter, and "" if the target is gone."""
    has_ingress: bool = False
    """True if the interface has a qdisc that takes ingress filters."""
    is_up: bool = False


def _dump(request: int, ifindex: int = 0, parent: int = 0) -> Iterator[_TcObject]:
    """Yield all qdiscs, the classes of an interface, or the filters of one parent."""
    for _, body in dump(uapi.NETLINK_ROUTE, request, _TCMSG.pack(ifindex, 0, parent, 0), "tc"):
        index, handle, _, info = _TCMSG.unpack_from(body)
        found = attributes(body[_TCMSG.size :])
        options = found.get(uapi.TCA_OPTIONS, b"")
        yield _TcObject(index, handle, text(found[uapi.TCA_KIND]), options, info >> 16)


class TrafficControl:
    """The tc objects of the calling thread's network namespace. Raises KernelError."""

    def __init__(self) -> None:
        self._qdiscs: defaultdict[int, list[_TcObject]] = defaultdict(list)
        for qdisc in _dump(uapi.RTM_GETQDISC):
            self._qdiscs[qdisc.ifindex].append(qdisc)

    def own_shaper(self, ifindex: int, is_up: bool, names: Mapping[int, str]) -> OwnShaper:
        """Return hafw's qdisc and filter on an interface. `names` has the interfaces' names."""
        rates = [qdisc.rate for qdisc in self._qdiscs[ifindex] if qdisc.handle >> 16 == SHAPER]
        target = None
        for tc_filter in self._ingress_filters(ifindex):
            if tc_filter.priority == SHAPER:
                target = target or names.get(_redirection(tc_filter), "")
        return OwnShaper(next(iter(rates), None), target, self._has_ingress(ifindex), is_up)

    def foreign_shapers(self, ifindex: int) -> str:
        """Describe the qdiscs and ingress filters that somebody has given an interface, or "".

        A qdisc that the kernel has attached by default has no handle. The queues of a card do not
        count, because their number differs between machines.
        """
        found = set()
        for qdisc in self._qdiscs[ifindex]:
            if qdisc.handle >> 16 in (0, SHAPER) or qdisc.kind in ("clsact", "ingress", "mq"):
                continue
            parts = [qdisc]
            if qdisc.kind == "htb":
                parts += _dump(uapi.RTM_GETTCLASS, ifindex)
            rate = max(part.rate for part in parts)
            found.add(f"{qdisc.kind} at {rate / 125_000:g} Mbit/s" if rate else qdisc.kind)
        if any(tc_filter.priority != SHAPER for tc_filter in self._ingress_filters(ifindex)):
            found.add("an ingress filter")
        return ", ".join(sorted(found))

    def _has_ingress(self, ifindex: int) -> bool:
        """Return True if an interface has a qdisc that takes ingress filters."""
        return any(qdisc.kind in ("clsact", "ingress") for qdisc in self._qdiscs[ifindex])

    def _ingress_filters(self, ifindex: int) -> Iterator[_TcObject]:
        """Yield the ingress filters of an interface."""
        if self._has_ingress(ifindex):
            yield from _dump(uapi.RTM_GETTFILTER, ifindex, _INGRESS)

    def ingress_obstacles(self, ifindex: int, name: str) -> Iterator[str]:
        """Describe what a packet would skip if it took the fast path from this interface."""
        yield from _foreign_programs(ifindex, bpf.TCX_INGRESS, name)
        for tc_filter in self._ingress_filters(ifindex):
            yield f"the tc filter {tc_filter.kind}"

    def egress_obstacles(self, ifindex: int, name: str) -> Iterator[str]:
        """Describe what may need the entry or route of a packet that leaves by this interface."""
        yield from _foreign_programs(ifindex, bpf.TCX_EGRESS, name)
        parents = set()
        for _, handle, kind, options, _ in self._qdiscs[ifindex]:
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
            parents |= {handle for _, handle, kind, *_ in classes if kind in _FILTERS_ON_CLASSES}
        for parent in sorted(parents):
            for tc_filter in _dump(uapi.RTM_GETTFILTER, ifindex, parent):
                yield from _filter_obstacles(tc_filter)


def _redirection(tc_filter: _TcObject) -> int:
    """Return the index of the interface to which a u32 filter redirects, or 0."""
    for _, action in each_attribute(attributes(tc_filter.options).get(uapi.TCA_U32_ACT, b"")):
        fields = attributes(action)
        if text(fields[uapi.TCA_ACT_KIND]) == "mirred":
            parameters = attributes(fields[uapi.TCA_ACT_OPTIONS])[uapi.TCA_MIRRED_PARMS]
            return int(_MIRRED.unpack_from(parameters)[0])
    return 0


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

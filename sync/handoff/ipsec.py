"""The IPsec policies (`ip xfrm policy`) that select packets by their addresses.

Security associations are not replicated. An owner would forward the packets of such a flow
unencrypted, or drop them. The structures are those of linux/xfrm.h.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

from hafw.flow import AF_INET, Tuple
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes
from hafw.kernel.xfrm import POLICY_INFO, dump_policies


class Selector(NamedTuple):
    """The two networks of a policy. Each is its prefix length and the bits of its prefix."""

    family: int
    source_bits: int
    destination_bits: int
    source: int
    destination: int


def _prefix(address: bytes, bits: int) -> int:
    """Return the first `bits` bits of an address as an integer."""
    return int.from_bytes(address) >> max(0, 8 * len(address) - bits)


def parse_policy(body: bytes) -> Selector | None:
    """Return the selector of a policy, or None if the policy does not affect forwarded packets.

    The policy of an xfrm interface applies only to packets that are routed to that interface.
    """
    destination, source, family, destination_bits, source_bits, direction, blocks = (
        POLICY_INFO.unpack_from(body)
    )
    found = attributes(body[POLICY_INFO.size :])
    bypasses = not blocks and uapi.XFRMA_TMPL not in found
    # Higher directions belong to the policies of single sockets.
    if direction >= uapi.XFRM_POLICY_MAX or bypasses or any(found.get(uapi.XFRMA_IF_ID, b"")):
        return None
    size = 4 if family == AF_INET else 16
    return Selector(
        family,
        source_bits,
        destination_bits,
        _prefix(source[:size], source_bits),
        _prefix(destination[:size], destination_bits),
    )


def read_selectors() -> frozenset[Selector]:
    """Read the selectors of the calling thread's network namespace. Raises KernelError."""
    return frozenset(filter(None, map(parse_policy, dump_policies())))


class IpsecPolicies:
    """A set of selectors, indexed by their prefix lengths."""

    def __init__(self, selectors: Iterable[Selector] = ()) -> None:
        self.selectors = frozenset(selectors)
        self._lengths: defaultdict[int, set[tuple[int, int]]] = defaultdict(set)
        for selector in self.selectors:
            self._lengths[selector.family].add((selector.source_bits, selector.destination_bits))

    def cover(self, orig: Tuple, reply: Tuple) -> bool:
        """Return whether a selector matches the flow in either direction, before or after NAT.

        Ports, protocols, marks and priorities are ignored, so a flow may stay needlessly.
        """
        ends = list(product({orig.src, reply.dst}, {orig.dst, reply.src}))
        return any(
            (orig.family, bits, to_bits, _prefix(source, bits), _prefix(destination, to_bits))
            in self.selectors
            for bits, to_bits in self._lengths[orig.family]
            for client, server in ends
            for source, destination in ((client, server), (server, client))
        )

"""Make the lab's switch pass only each card's own MAC, as a hypervisor's filter does.

A filtered port drops a frame with another MAC as its source, as the sender in ARP, or in the
option of a neighbour solicitation or advertisement. It delivers no unicast frame to another MAC.
"""

from __future__ import annotations

from collections.abc import Iterable

from hafw.kernel.nft.libnftables import Nftables
from hafw.lab.namespaces import SWITCH, call_in, namespace_of
from hafw.lab.topology import Topology

_TABLE = "bridge hafw_mac_filter"
_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } @th,192,8 { 1, 2 }"
"""The messages whose first option is a link-layer address (RFC 4861, section 4.6.1)."""


def filter_macs(topology: Topology, nodes: Iterable[str]) -> None:
    """Filter all ports of exactly these nodes, and reset the counter. Raises KernelError."""
    lines = [
        f"add table {_TABLE}",
        f"delete table {_TABLE}",
        f"add table {_TABLE}",
        f"add counter {_TABLE} refused",
        f"add chain {_TABLE} sent {{ type filter hook prerouting priority 0; }}",
        f"add chain {_TABLE} delivered {{ type filter hook postrouting priority 0; }}",
    ]
    for node in nodes:
        for port in topology.host(node).ports:
            for foreign in (
                f"ether saddr != {port.mac}",
                f"arp saddr ether != {port.mac}",
                f"{_DISCOVERY} @th,208,48 != 0x{port.mac.replace(':', '')}",
            ):
                match = f'iifname "{port.port}" {foreign}'
                lines.append(f"add rule {_TABLE} sent {match} counter name refused drop")
            match = f'oifname "{port.port}" meta pkttype other ether daddr != {port.mac}'
            lines.append(f"add rule {_TABLE} delivered {match} drop")
    _run("\n".join(lines))


def refused_frames() -> int:
    """Return how many frames with another MAC the filtered nodes have sent. Raises KernelError."""
    words = _run(f"list counter {_TABLE} refused").split()
    return int(words[words.index("packets") + 1])


def _run(commands: str) -> str:
    """Run nft commands in the switch's namespace, and return their output."""

    def run() -> str:
        with Nftables() as nft:
            return nft.text_cmd(f"{commands}\n", "the MAC filter in hafw-sw")

    return call_in(namespace_of(SWITCH), run)

"""The classic BPF filter that drops datagrams from any address other than a peer's. Pure.

This is not authentication, because an address can be forged; the datagram's tag does that. But a
flood from another address costs hafw-syncd nothing and fills none of its queues.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address, ip_address

from hafw.kernel.socket_filter import Line, assemble

_LD_WORD = 0x20
_JEQ = 0x15
_RET = 0x06
_NETWORK = 0xFFF00000
"""SKF_NET_OFF, the offset of the IP header. A UDP socket's filter starts at the UDP header."""
_SOURCE_AT = 12
_SOURCE_AT_V6 = 8
_WHOLE = 0xFFFFFFFF


def peer_filter(addresses: Collection[str]) -> bytes:
    """Assemble a socket filter that accepts only these source addresses: up to 250, of one
    family.
    """
    assert len(addresses) <= 250, "a jump reaches 255 instructions"
    sources = [ip_address(address) for address in sorted(addresses)]
    longer = [address for address in sources if isinstance(address, IPv6Address)]
    if longer:
        assert len(longer) == len(sources), "a socket has one family"
        return _filter_v6(longer)
    lines: list[Line | str] = [(_LD_WORD, "", "", _NETWORK + _SOURCE_AT)]
    lines += [(_JEQ, "pass", "", int(IPv4Address(address))) for address in sorted(addresses)]
    # `assemble` puts "pass" next, so an explicit jump must prevent falling through.
    lines.append((_JEQ, "drop", "drop", 0))
    return assemble(lines)


def _filter_v6(sources: list[IPv6Address]) -> bytes:
    """Assemble the socket filter that accepts only these IPv6 source addresses."""
    lines: list[Line | str] = []
    for place, source in enumerate(sources):
        for offset in range(0, 16, 4):
            word = int.from_bytes(source.packed[offset : offset + 4], "big")
            lines.append((_LD_WORD, "", "", _NETWORK + _SOURCE_AT_V6 + offset))
            lines.append((_JEQ, "", f"not {place}", word))
        lines += [(_RET, "", "", _WHOLE), f"not {place}"]
    lines.append((_JEQ, "drop", "drop", 0))
    return assemble(lines)

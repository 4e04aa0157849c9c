"""The Internet checksum. Pure."""

from __future__ import annotations


def checksum(octets: bytes) -> int:
    """Return the Internet checksum (RFC 1071). An odd last byte is padded with a zero."""
    if len(octets) % 2:
        octets += b"\0"
    # The one's complement sum of 16-bit words is the remainder modulo 0xFFFF, because 0x10000 is
    # congruent to 1.
    number = int.from_bytes(octets)
    return 0xFFFF - (number % 0xFFFF or 0xFFFF) if number else 0xFFFF

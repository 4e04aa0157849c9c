"""Test whether the kernel's `synproxy` drops IPv6 connections. Shell.

Without the upstream commit a311a8981727, `nft_synproxy_do_eval` verifies the checksum of an IPv6
segment as one of IPv4, unless the card has verified it. Stable kernels got the fix at different
versions, so the kernel itself is tested.
"""

from __future__ import annotations

import socket
import struct
from functools import cache

from hafw.base.errors import KernelError
from hafw.kernel.links import LinkEditor
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.libnftables import Nftables

_RULESET = """
table ip6 proxy {
  chain input {
    type filter hook input priority 0;
    tcp dport 80 synproxy mss 1440
  }
}
"""
_SYN = struct.pack("!HHIIBBHHH", 40_000, 80, 1, 0, 5 << 4, 0x02, 8192, 0, 0)
_CHECKSUM_OFFSET = 16
_ANSWER_S = 0.5


@cache
def drops_ipv6() -> bool:
    """Return True if `synproxy` ignores a valid IPv6 SYN, and False if that cannot be tested."""
    try:
        return not answers_syn(with_checksum=True)
    except (KernelError, OSError):
        return False


def answers_syn(*, with_checksum: bool) -> bool:
    """Send an IPv6 SYN to `synproxy` in an empty namespace, and return True if it answers."""
    with empty_namespace() as space, entered(space):
        with LinkEditor() as links, Nftables() as nft:
            links.set_up("lo", up=True)
            nft.text_cmd(_RULESET, "the test of synproxy")
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.settimeout(_ANSWER_S)
            if with_checksum:
                raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _CHECKSUM_OFFSET)
            raw.sendto(_SYN, ("::1", 0))
            try:
                return bool(raw.recv(256))  # The rule consumes the SYN itself.
            except TimeoutError:
                return False

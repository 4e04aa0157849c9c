"""Read the IPsec policies (`ip xfrm policy`) of the calling thread's network namespace. Shell."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator

from hafw.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import dump

POLICY_INFO = struct.Struct("=16s16s8xHBB116xBB6x")
"""xfrm_userpolicy_info: destination, source, family, their prefix lengths, direction, action."""


def dump_policies() -> Iterator[bytes]:
    """Yield the netlink message of each policy. Raises KernelError."""
    try:
        for kind, body in dump(uapi.NETLINK_XFRM, uapi.XFRM_MSG_GETPOLICY, b"", "IPsec policies"):
            if kind == uapi.XFRM_MSG_NEWPOLICY:
                yield body
    except KernelError as error:
        if error.errno != errno.EPROTONOSUPPORT:  # Otherwise the kernel has no IPsec.
            raise


def has_ipsec_policy() -> bool:
    """Return True if a policy exists, other than that of a single socket. Raises KernelError."""
    for body in dump_policies():
        *_, direction, _ = POLICY_INFO.unpack_from(body)
        if direction < uapi.XFRM_POLICY_MAX:
            return True
    return False

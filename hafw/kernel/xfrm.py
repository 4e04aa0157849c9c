"""Read the IPsec policies (`ip xfrm policy`) of the calling thread's network namespace. Shell."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, dump

POLICY_INFO = struct.Struct("=16s16s8xHBB116xBB6x")
"""xfrm_userpolicy_info: destination, source, family, their prefix lengths, direction, action."""
_TEMPLATE = struct.Struct("=50x?13x")
"""xfrm_user_tmpl: whether the transformation is optional."""
_PLAIN_ATTRIBUTES = {uapi.XFRMA_TMPL, uapi.XFRMA_POLICY_TYPE, uapi.XFRMA_MARK, uapi.XFRMA_IF_ID}


def dump_policies() -> Iterator[bytes]:
    """Yield the netlink message of each policy. Raises KernelError."""
    try:
        for kind, body in dump(uapi.NETLINK_XFRM, uapi.XFRM_MSG_GETPOLICY, b"", "IPsec policies"):
            if kind == uapi.XFRM_MSG_NEWPOLICY:
                yield body
    except KernelError as error:
        if error.errno != errno.EPROTONOSUPPORT:  # Otherwise the kernel has no IPsec.
            raise


def uncacheable_policy() -> str:
    """Describe a policy that may treat the cleartext packets of one flow differently, if any.

    An optional template begins to apply when a security association appears. Offloaded and
    labelled policies depend on more than the packet. Raises KernelError.
    """
    for body in dump_policies():
        destination, _, family, bits, _, direction, _ = POLICY_INFO.unpack_from(body)
        if direction >= uapi.XFRM_POLICY_MAX:  # The policy of a single socket.
            continue
        found = attributes(body[POLICY_INFO.size :])
        if (True,) in _TEMPLATE.iter_unpack(found.get(uapi.XFRMA_TMPL, b"")):
            problem = "is optional (level use)"
        elif found.keys() - _PLAIN_ATTRIBUTES:
            problem = "is offloaded or has unknown settings"
        else:
            continue
        address = ip_address(destination[:4] if family == socket.AF_INET else destination)
        return f"the IPsec policy for {address}/{bits} {problem}"
    return ""

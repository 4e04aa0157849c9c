"""Switch forwarding off when hafwd starts, so that no packet passes without a policy. Shell.

A machine whose sysctl.d enables forwarding is an open router from boot until its policy is loaded,
and for ever if cluster.yaml or policy.yaml is refused. So forwarding is disabled before any file
is read. The exception is a kernel that already has hafw's tables: then this hafwd replaces another
one, and must not lose a packet.

A witness may be somebody's router, so its forwarding is left alone. Its keys identify it without
reading a file: it has lease.key and never sync.key. If there is no key at all, hafwd has never run
here and cluster.yaml decides. If that file is refused, the node counts as a gateway.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Literal, Protocol

from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths


class ForwardingControl(Protocol):
    """The two functions of `hafw.node.dependencies.HafwdDependencies` that this module needs."""

    @property
    def policy_in_kernel(self) -> Callable[[], bool]:
        """The function that tells whether hafw's policy is loaded in the kernel."""

    @property
    def set_forwarding(self) -> Callable[[bool, tuple[str, ...]], list[str]]:
        """The function that switches IP forwarding on or off."""


def role_by_keys(paths: NodePaths) -> Literal["gateway", "witness", "unknown"]:
    """Return the node's role as its key files show it (`hafw.base.crypto.keyring.KEY_NAMES`)."""
    if os.path.exists(paths.sync_key):  # Also False without permission to look.
        return "gateway"
    return "witness" if os.path.exists(paths.lease_key) else "unknown"


def disable_unfiltered_forwarding(node: str, kernel: ForwardingControl) -> None:
    """Switch forwarding off unless a hafw policy is in the kernel; warn on stderr if it was on."""
    if os.geteuid() != 0:
        return  # The start is about to be refused, and nothing could be changed.
    try:
        if kernel.policy_in_kernel():
            return
    except KernelError:
        pass  # Without nf_tables there is no policy either.
    try:
        changed = kernel.set_forwarding(False, ())
    except KernelError as error:
        sys.stderr.write(f"hafwd: {node} may forward without a policy: {error}\n")
        return
    if changed:
        sys.stderr.write(
            f"hafwd: {node} forwarded without a policy: switched off until one is in force "
            f"({changed[0]} was 1; take it out of /etc/sysctl.d, hafwd sets it)\n"
        )

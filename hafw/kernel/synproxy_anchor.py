"""Keep the kernel's SYNPROXY hook registered after the last `synproxy` rule is removed.

The hook shifts the TCP timestamps of every connection that SYNPROXY began, and is registered only
while a synproxy statement or object exists (nft_synproxy_do_init). Without it the server's
timestamps jump, and if they jump back the client discards all segments (RFC 7323, PAWS). So a
gateway that has loaded such a rule keeps an unused object until its next boot::

    table inet hafw_synproxy {
        synproxy anchor { }
    }

Other gateways must not have the hook. ctnetlink gives every entry that it creates a SYNPROXY
extension (ctnetlink_create_conntrack), so the hook also takes over the handshake of a connection
that reuses the ports of a replica.
"""

from __future__ import annotations

from hafw.kernel.netlink import attribute
from hafw.kernel.nft_batch import send_batch, table_with_object

SYNPROXY_TABLE = "hafw_synproxy"
_OBJECT_SYNPROXY = 10
_SYNPROXY_FLAGS = 3


def keep_synproxy_hook() -> None:
    """Add the table in the calling thread's network namespace, unless it is there already.

    Raises KernelError."""
    no_flags = attribute(_SYNPROXY_FLAGS, bytes(4))
    send_batch(table_with_object(SYNPROXY_TABLE, "anchor", _OBJECT_SYNPROXY, no_flags))

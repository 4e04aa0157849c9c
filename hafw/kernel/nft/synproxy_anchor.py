"""Keep the kernel's SYNPROXY hook registered after the last `synproxy` rule is removed.

The hook shifts the TCP timestamps of every connection that SYNPROXY began, and is registered only
while a synproxy statement or object exists (nft_synproxy_do_init). Without it the server's
timestamps jump, and if they jump back the client discards all segments (RFC 7323, PAWS). So a
gateway that has loaded such a rule, or has received a replica of such a connection, keeps an
unused object until its next boot::

    table inet hafw_synproxy {
        synproxy anchor { }
    }

Other gateways must not have the hook. ctnetlink gives every entry that it creates a SYNPROXY
extension (ctnetlink_create_conntrack), so the hook also takes over the handshake of a connection
that reuses the ports of a replica, and shifts its resets (`sync.groups.shifted_resets`).
"""

from __future__ import annotations

from hafw.kernel import uapi
from hafw.kernel.netlink import be32
from hafw.kernel.nft.batch import send_batch, table_with_object

SYNPROXY_TABLE = "hafw_synproxy"


def keep_synproxy_hook() -> None:
    """Add the table that keeps the SYNPROXY hook registered, unless it exists.

    Raises KernelError."""
    no_flags = be32(uapi.NFTA_SYNPROXY_FLAGS, 0)
    send_batch(table_with_object(SYNPROXY_TABLE, "anchor", uapi.NFT_OBJECT_SYNPROXY, no_flags))

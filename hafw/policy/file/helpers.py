"""The conntrack helpers that a policy may ask for."""

from __future__ import annotations

from typing import Literal

HELPER_PROTOCOLS: dict[str, tuple[str, ...]] = {
    "ftp": ("tcp",),
    "sip": ("udp", "tcp"),
    "tftp": ("udp",),
}
"""The conntrack helpers of this release and the protocols each is assigned for."""
HelperName = Literal["ftp", "sip", "tftp"]

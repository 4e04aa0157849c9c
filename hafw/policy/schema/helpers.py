"""The conntrack helpers that a policy can use, which are all that Linux has."""

from __future__ import annotations

from typing import Literal

KERNEL_HELPERS: dict[str, dict[str, str]] = {
    "amanda": {"udp": "amanda"},
    "ftp": {"tcp": "ftp"},
    "h323": {"udp": "RAS", "tcp": "Q.931"},  # Q.931 assigns H.245 to the flow it announces.
    "irc": {"tcp": "irc"},
    "netbios-ns": {"udp": "netbios-ns"},
    "pptp": {"tcp": "pptp"},
    "sane": {"tcp": "sane"},
    "sip": {"udp": "sip", "tcp": "sip"},
    "snmp": {"udp": "snmp"},
    "snmp-trap": {"udp": "snmp_trap"},
    "tftp": {"udp": "tftp"},
}
"""The kernel's name for each helper, by transport protocol."""
HelperName = Literal[
    "amanda", "ftp", "h323", "irc", "netbios-ns", "pptp", "sane", "sip", "snmp", "snmp-trap",
    "tftp",
]  # fmt: skip

"""The reasons why a gateway is unfit, which means that it cannot forward a group.

`hafwctl status` shows them after "cannot forward". A heartbeat carries the text of the first one.
"""

from __future__ import annotations

from hafw.conditions.model import Follows, Kind, Severity


def _reason(code: str, text: str, remedy: str, *follows: Follows, inline: bool = True) -> Kind:
    """Declare a reason whose remedy is to be carried out on the unfit node."""
    remedy = "on {node}: " + remedy
    return Kind(code, Severity.FAILURE, text, remedy, follows=follows, inline=inline)


_HAFWD_REPAIRS = "hafwd mends it, or: `systemctl restart hafwd`"

NO_CARRIER = _reason(
    "segment_no_carrier",
    "segment {segment}: no carrier on {interface}",
    "`ip link set {interface} up`; if it is up: cable, switch port",
    inline=False,
)
NO_INTERFACE = _reason(
    "segment_no_interface",
    "segment {segment}: there is no interface {interface}",
    "`ip -br link`; create {interface} again, or correct or remove it in cluster.yaml",
    inline=False,
)
NO_POLICY = _reason(
    "unfiltered",
    "no policy is in force",
    "`hafwctl policy show`",
    Follows("policy_missing", node="node"),
)
FORWARDING_OFF = _reason(
    "forwarding_off", "IPv{family} forwarding is off", "`sysctl -w {sysctl}=1`"
)
INTERFACE_FORWARDING_OFF = _reason(
    "interface_forwarding_off",
    "{interface} forwards no IPv4",
    "`sysctl -w net.ipv4.conf.{interface}.forwarding=1`",
)

"""One attempt of an interface check. Shell."""

from __future__ import annotations

from hafw.kernel.device_list import index_of, read_link

_FORWARDING = 3
_PORT_STATES = {0: "disabled", 1: "listening", 2: "learning", 4: "blocking"}
"""BR_STATE_* of linux/if_bridge.h."""


def interface_failure(device: str, master: str = "") -> str:
    """Return why an interface carries no traffic, or an empty string if it does.

    With `master` it must be a port of that bridge or bond.
    """
    try:
        link = read_link(device)
    except OSError as error:
        return f"{device} cannot be read: {error.strerror or 'no answer'}"
    if link is None:
        return f"there is no interface {device}"
    if not link.carries:
        return f"no carrier on {device}" if link.up else f"{device} is down"
    if not master:
        return ""
    if not link.master_index or link.master_index != index_of(master):
        return f"{device} is not a port of {master}"
    if link.bridge_port_state not in (None, _FORWARDING):
        state = _PORT_STATES.get(link.bridge_port_state or 0, "not forwarding")
        return f"port {device} of {master} is {state}"
    return ""

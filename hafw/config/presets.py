"""What hafw knows about the programs that commonly run on gateways. Pure.

Code asks a service's preset for a property, and never compares the name of a program.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Preset(NamedTuple):
    """The properties of one program, as Debian packages it. The defaults fit any program."""

    program: str = ""
    run_on: Literal["all", "active"] = "all"
    needs_restart: bool = False
    """True if a reload would not make the program use all of a changed file."""
    has_dhcp_leases: bool = False
    """True if hafw replicates the program's lease file."""
    is_tunnel: bool = False
    """True if the unit's instance names a WireGuard interface."""
    service_settings: tuple[str, ...] = ()
    """More lines for the section [Service] of the drop-in of a unit that follows the role."""


GENERAL = Preset()
PRESETS = {
    # SIGHUP does not make dnsmasq read its configuration.
    "dnsmasq": Preset("dnsmasq", run_on="active", needs_restart=True, has_dhcp_leases=True),
    # With the idle policy of Debian's unit, a busy gateway would take seconds to start radvd.
    "radvd": Preset("radvd", run_on="active", service_settings=("CPUSchedulingPolicy=other",)),
    "wg-quick@": Preset("wireguard", is_tunnel=True),
}
"""The presets by the name of a unit, or of a template with its `@`."""


def preset_of(unit: str) -> Preset:
    """Return the preset of a systemd service, or the general one."""
    name, at_sign, _ = unit.removesuffix(".service").partition("@")
    return PRESETS.get(name + at_sign, GENERAL)

"""What hafw knows about the programs that commonly run on gateways. Pure.

Code asks a service's preset for a property, and never compares the name of a program.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal, NamedTuple


class Probing(NamedTuple):
    """How a gateway asks a DNS or DHCP server as a host would."""

    process: str
    """The name of the process, as in /proc/PID/comm."""
    remedy: str
    """What to change in the program's files if hosts get a wrong answer."""
    dns_name: str = ""
    """A name for which the program asks no other server, or "" if it serves no DNS."""
    dhcp: Literal["", "datagrams", "frames"] = ""
    """Whether the program reads DHCP requests from a UDP socket, or may use a packet socket."""
    declaration: str = ""
    """A regular expression whose one group has addresses or subnets that the program serves."""
    requirement: str = ""
    restriction: str = ""
    """The program may be silent there unless its files match the first, and not the second."""


class Preset(NamedTuple):
    """The properties of one program, as Debian packages it. The defaults fit any program."""

    program: str = ""
    run_on: Literal["all", "active"] = "all"
    needs_restart: bool = False
    """True if a reload would not make the program use all of a changed file."""
    has_dhcp_leases: bool = False
    """True if hafw replicates the program's lease file."""
    reads: tuple[str, ...] = ()
    """The files that the program reads. The gateways compare those that no revision carries."""
    includes: str = ""
    """A regular expression whose one group finds the paths of further files in those files.

    Here and in `reads`, the last part of a path may have wildcards.
    """
    has_dnsmasq_options: bool = False
    """True if hafw reads dnsmasq's options, to find its files and to judge what hosts get."""
    test_command: tuple[str, ...] = ()
    """The program's own check, to which hafw appends the arguments for the files."""
    test_settings: str = ""
    """A last line for the copy of the main file, which the check reads."""
    objection: str = ""
    """Why a new service with this unit is refused, and what to do instead."""
    is_tunnel: bool = False
    """True if the unit's instance names a WireGuard interface."""
    service_settings: tuple[str, ...] = ()
    """More lines for the section [Service] of the unit's drop-in."""
    probing: Probing | None = None
    replaces_workers: bool = False
    """True if the only sign of a successful reload is a new child of the main process."""
    radvd_file: str = ""
    """The path of a file in radvd's syntax, in which hafw replaces the names of interfaces."""


_WG_QUICK_STARTUP = Path(__file__).parents[1] / "features/services/wg-quick.bash"
GENERAL = Preset()
_BIND = Preset(
    probing=Probing(
        "named",
        "name the VIPs in `listen-on`",
        dns_name="localhost",
        declaration=r"\blisten-on(?:-v6)?\s+(?:port\s+53\s*)?\{([^{}!]*)\}",
        restriction=r"\bblackhole\b|\brate-limit\b|\bport\s+(?!53\b)\d+\s*;",
    )
)
_USE_THE_VIP = "set the options `routers` and `domain-name-servers` to the VIP"
PRESETS = {
    "bind9": _BIND,
    "named": _BIND,
    "isc-dhcp-server": Preset(
        probing=Probing(
            "dhcpd",
            _USE_THE_VIP,
            dhcp="frames",
            declaration=r"\bsubnet\s+([\d.]+)\s+netmask\s[^}]*?\brange\b",
            requirement=r"\bauthoritative\s*;",  # Otherwise it ignores a DHCPINFORM.
            restriction=r"\bfailover\b|\bnot\s+authoritative\b|\b(?:deny|ignore)\b",
        )
    ),
    "kea-dhcp4-server": Preset(
        probing=Probing(
            "kea-dhcp4",
            _USE_THE_VIP,
            dhcp="frames",
            declaration=r'"subnet"\s*:\s*"([\d.]+)/',
            restriction=r'"(?:hooks-libraries|client-class(?:es)?|relay)"',
        )
    ),
    "unbound": Preset(
        "unbound",
        needs_restart=True,  # A reload keeps the former sockets.
        reads=("/etc/unbound/unbound.conf", "/etc/default/unbound"),
        includes=r"""(?m)^[^#\n]*?\binclude(?:-toplevel)?:[ \t]*["']?(/[^\s"']+)""",
        test_command=("unbound-checkconf",),
        test_settings='server: chroot: ""',  # The copies are outside any such directory.
        probing=Probing(
            "unbound",
            "name the VIPs in `interface`, or set `interface-automatic: yes`",
            dns_name="localhost",
            declaration=r"""(?<![\w-])interface:\s*["']?([\w.:]+)(?:@53\b|(?![\w.:@]))""",
            restriction=r"""\bdeny|\bdo-(?:udp|ip[46]):\s*["']?no|(?<![\w-])port:(?!\s*53\b)""",
        ),
    ),
    # SIGHUP does not make dnsmasq read its configuration.
    "dnsmasq": Preset(
        "dnsmasq",
        run_on="active",
        needs_restart=True,
        has_dhcp_leases=True,
        has_dnsmasq_options=True,
        test_command=("dnsmasq", "--test"),
        probing=Probing(
            "dnsmasq",
            "replace the segments' cards with `interface=hv*` and `bind-dynamic`",
            dns_name="version.bind",
            dhcp="datagrams",
        ),
    ),
    "dnsmasq@": Preset(
        objection="hafw cannot check an instance of dnsmasq or replicate its leases; write "
        "`unit: dnsmasq`, and move the instance's options to /etc/dnsmasq.d/"
    ),
    # These two go on with their former files if they cannot bind an address.
    "haproxy": Preset(replaces_workers=True),
    "nginx": Preset(replaces_workers=True),
    "radvd": Preset(
        "radvd",
        run_on="active",
        needs_restart=True,  # Its command line depends on whether it reads a copy of its file.
        radvd_file="/etc/radvd.conf",
        reads=("/etc/radvd.conf", "/etc/default/radvd"),
        test_command=("radvd", "--configtest", "--logmethod", "stderr_clean", "--config"),
        service_settings=(
            # With the idle policy of Debian's unit, a busy gateway would take seconds to start it.
            "CPUSchedulingPolicy=other",
            # At SIGTERM, radvd withdraws the hosts' router and name servers.
            "KillSignal=SIGKILL",
            "SuccessExitStatus=SIGKILL",
        ),
    ),
    # A host name that does not resolve would keep the tunnel down for all peers.
    "wg-quick@": Preset(
        "wireguard",
        is_tunnel=True,
        service_settings=(f'Environment="BASH_ENV={_WG_QUICK_STARTUP}"',),
    ),
}
"""The presets by the name of a unit, or of a template with its `@`."""


def preset_of(unit: str) -> Preset:
    """Return the preset of a systemd service, or the general one."""
    name, at_sign, _ = unit.removesuffix(".service").partition("@")
    return PRESETS.get(name + at_sign, GENERAL)

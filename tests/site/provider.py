"""The provider of the first uplink: ISC's dhcpd leases the address and delegates the prefix.

The provider goes on routing an address or a prefix that it has replaced, so that the checker
notices a gateway that still uses one.
"""

import shutil
import subprocess
from ipaddress import IPv6Network

from hafw.lab.timeouts import wait_until
from tests.site.checker import BrokenRuleError, Finding
from tests.site.features import LINE_MAC
from tests.site.paths import LINE, ROUTER, Place, prefixes
from tests.support.provider import unpacked_programs

LEASE_S = 3600
SHORT_LEASE_S = 20
"""dhcpcd rounds a shorter lease up to this."""
RENEWAL_S = 4
RETRY_S = 70
"""How long a client may wait before it asks a silent server again (RFC 2131, section 4.1)."""
_ROUTER = Place(LINE.network, ROUTER)
_SETTINGS = f"""
authoritative;
ping-check false;
option dhcp-renewal-time {RENEWAL_S};
option dhcp-rebinding-time {2 * RENEWAL_S};
"""


def _lifetime(lease_s):
    return "".join(f"{name}-lease-time {lease_s};\n" for name in ("default", "min", "max"))


def _address_text(lease, lease_s):
    """Return the configuration of a DHCP server that serves only the line's MAC."""
    network = prefixes(LINE.network)[0].removesuffix("/24")
    return f"""{_SETTINGS}{_lifetime(lease_s)}
subnet {network} netmask 255.255.255.0 {{
  option routers {_ROUTER.address(4)};
  option domain-name-servers {_ROUTER.address(4)};
}}
host customer {{ hardware ethernet {LINE_MAC}; fixed-address {lease.address}; }}
"""


def _prefix_text(lease):
    """Return the configuration of a DHCPv6 server that has one prefix."""
    prefix = IPv6Network(lease.prefix)
    first = prefix.network_address
    return f"""{_SETTINGS}{_lifetime(LEASE_S)}
subnet6 {prefixes(LINE.network)[1]} {{ prefix6 {first} {first} /{prefix.prefixlen}; }}
"""


class Provider:
    """The provider's servers. `follow` gives them the lease and the faults of a state."""

    def __init__(self, folder, enter):
        self._folder = folder
        self._enter = enter
        self._servers = {}
        """The process and the configuration of the server of each IP version."""
        self._advertiser = None

    def start(self, state):
        self._folder.mkdir()
        if "provider-prefix" in state.features:
            self._advertiser = self._spawn(
                "dnsmasq.log", "dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null",
                "--port=0", "--pid-file=", "--leasefile-ro", "--log-facility=-",
                f"--interface={LINE.network}", f"--dhcp-range={_ROUTER.address(6)},ra-only",
            )  # fmt: skip

    def close(self):
        for family in list(self._servers):
            self._serve(family, None)
        if self._advertiser:
            self._advertiser.kill()
            self._advertiser.wait()

    def save(self, logs):
        logs.mkdir(parents=True)
        for file in self._folder.glob("*.log"):
            shutil.copy(file, logs)

    def follow(self, state):
        faults = {fault.kind for fault in state.faults}
        if "provider-dhcp" in state.features:
            is_off = faults & {"halt", "expire"}
            self._serve(4, None if is_off else _address_text(state.lease, LEASE_S))
        if "provider-prefix" in state.features:
            self._serve(6, None if "halt" in faults else _prefix_text(state.lease))

    def shorten_lease(self, lease):
        """Replace the customer's lease of the address with a short one."""
        self._serve(4, _address_text(lease, SHORT_LEASE_S))
        self.await_grant(4, lease)

    def await_grant(self, family, lease):
        """Require that the customer gets its address or prefix from the server that runs now."""
        granted = lease.address if family == 4 else lease.prefix
        line = f"DHCPACK on {granted} " if family == 4 else f"Reply PD: address {granted} "
        log = self._folder / f"dhcpd{family}.log"
        if not wait_until(RETRY_S, lambda: line in log.read_text(), poll_s=0.05):
            raise BrokenRuleError(Finding("lease", f"no gateway asks for {granted}"))

    def _serve(self, family, text):
        """Run a server with this configuration, or stop it for None."""
        process, current = self._servers.get(family, (None, None))
        if text == current:
            return
        if process:
            process.kill()
            process.wait()
            del self._servers[family]
        if text is None:
            return
        configuration = self._folder / f"dhcpd{family}.conf"
        configuration.write_text(text)
        leases = self._folder / f"dhcpd{family}.leases"
        leases.touch()
        process = self._spawn(
            f"dhcpd{family}.log", unpacked_programs() / "dhcpd", f"-{family}", "-d", "--no-pid",
            "-cf", configuration, "-lf", leases, LINE.network,
        )  # fmt: skip
        self._servers[family] = process, text

    def _spawn(self, log, *command):
        with (self._folder / log).open("w") as file:
            return subprocess.Popen(
                [*self._enter, *command], stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

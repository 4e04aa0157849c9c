"""The provider of the first uplink: ISC's dhcpd leases the address and delegates the prefix.

With PPPoE, a stand-in for the access concentrator assigns the address. The provider goes on
routing an address or a prefix that it has replaced, so that the checker notices a gateway that
still uses one.
"""

import re
import shutil
import subprocess
import sys
from ipaddress import IPv6Network

from hafw.lab.timeouts import wait_until
from tests.site.checker import BrokenRuleError, Finding
from tests.site.features import LINE_MAC, LOGIN, PASSWORD
from tests.site.paths import LINE, ROUTER, Place, prefixes
from tests.site.pppoe import concentrator
from tests.support.paths import ROOT
from tests.support.provider import unpacked_programs

LEASE_S = 3600
SHORT_LEASE_S = 20
"""dhcpcd rounds a shorter lease up to this."""
RENEWAL_S = 4
SLOW_RENEWAL_S = LEASE_S // 2
"""As at a real provider. No renewal then comes during the test."""
RETRY_S = 70
"""How long a client may wait before it asks a silent server again (RFC 2131, section 4.1)."""
REDIAL_S = 10
SESSION_NETWORK = "2001:db8:ffff::/64"
"""The provider's network in a PPPoE session, by which dhcpd recognizes its interface."""
_ROUTER = Place(LINE.network, ROUTER)


def _settings(renewal_s):
    return f"""
authoritative;
ping-check false;
option dhcp-renewal-time {renewal_s};
option dhcp-rebinding-time {min(2 * renewal_s, LEASE_S - 1)};
"""


def _lifetime(lease_s):
    return "".join(f"{name}-lease-time {lease_s};\n" for name in ("default", "min", "max"))


def _address_text(lease, lease_s, renewal_s=RENEWAL_S):
    """Return the configuration of a DHCP server that serves only the line's MAC."""
    network = prefixes(LINE.network)[0].removesuffix("/24")
    return f"""{_settings(renewal_s)}{_lifetime(lease_s)}
subnet {network} netmask 255.255.255.0 {{
  option routers {_ROUTER.address(4)};
  option domain-name-servers {_ROUTER.address(4)};
}}
host customer {{ hardware ethernet {LINE_MAC}; fixed-address {lease.address}; }}
"""


def _refusal_text(lease):
    """Return the configuration of a DHCP server that answers with a NAK, and offers nothing."""
    network = prefixes(LINE.network)[0].removesuffix("/24")
    return f"""{_settings(RENEWAL_S)}
subnet {network} netmask 255.255.255.0 {{ pool {{ range {lease.address}; deny all clients; }} }}
"""


def _prefix_text(lease, network, renewal_s=RENEWAL_S):
    """Return the configuration of a DHCPv6 server that has one prefix."""
    prefix = IPv6Network(lease.prefix)
    first = prefix.network_address
    return f"""{_settings(renewal_s)}{_lifetime(LEASE_S)}
subnet6 {network} {{ prefix6 {first} {first} /{prefix.prefixlen}; }}
"""


class Provider:
    """The provider's servers. `follow` gives them the lease and the faults of a state."""

    def __init__(self, folder, enter, *, has_pppoe):
        self.device = concentrator.DEVICE if has_pppoe else LINE.network
        """The interface that carries the customer's packets."""
        self._network = SESSION_NETWORK if has_pppoe else prefixes(LINE.network)[1]
        self._folder = folder
        self._enter = enter
        self._servers = {}
        """The process and the configuration of the server of each IP version."""
        self._advertiser = self._concentrator = None

    def start(self, state):
        self._folder.mkdir()
        if state.has_pppoe:
            self._concentrator = self._spawn(
                "pppoe.log", sys.executable, "-m", concentrator.__name__, LINE.network,
                _ROUTER.address(4), LOGIN, PASSWORD, stdin=subprocess.PIPE,
            )  # fmt: skip
            self.assign(state.lease)
        elif "provider-prefix" in state.features:
            self._advertiser = self._spawn(
                "dnsmasq.log", "dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null",
                "--port=0", "--pid-file=", "--leasefile-ro", "--log-facility=-",
                f"--interface={LINE.network}", f"--dhcp-range={_ROUTER.address(6)},ra-only",
            )  # fmt: skip

    def close(self):
        for family in list(self._servers):
            self._serve(family, None)
        for process in filter(None, (self._advertiser, self._concentrator)):
            process.kill()
            process.communicate()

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
            self._serve(6, None if "halt" in faults else _prefix_text(state.lease, self._network))

    def assign(self, lease):
        """Give the next PPPoE session the address of a lease."""
        self._command(f"assign {lease.address}")

    def hang_up(self):
        """End the PPPoE session."""
        self._command("hangup")

    def _command(self, line):
        self._concentrator.stdin.write(f"{line}\n".encode())
        self._concentrator.stdin.flush()

    def sessions(self):
        """Return the address of each PPPoE session so far."""
        return re.findall(r"session \d+ has (\S+)", (self._folder / "pppoe.log").read_text())

    def await_session(self, lease, earlier=()):
        """Require a PPPoE session with the address of a lease, after the `earlier` sessions."""
        if not wait_until(
            REDIAL_S, lambda: lease.address in self.sessions()[len(earlier) :], poll_s=0.05
        ):
            raise BrokenRuleError(Finding("lease", f"no gateway dials for {lease.address}"))

    def shorten_lease(self, lease):
        """Replace the customer's lease of the address with a short one."""
        self._serve(4, _address_text(lease, SHORT_LEASE_S))
        self.await_grant(4, lease)

    def postpone_renewals(self, state):
        """Give the customer leases that it has no reason to renew."""
        self._serve(4, _address_text(state.lease, LEASE_S, SLOW_RENEWAL_S))
        if "provider-prefix" in state.features:
            self._serve(6, _prefix_text(state.lease, self._network, SLOW_RENEWAL_S))
        for family in state.line_families:
            self.await_grant(family, state.lease)

    def stop_granting(self, lease, *, refuses):
        """Stop the DHCP servers, or let the one for IPv4 refuse the customer."""
        self._serve(4, _refusal_text(lease) if refuses else None)
        self._serve(6, None)

    def has_granted(self, family, lease):
        """Return True if the server that runs now has granted the address or the prefix."""
        line = f"DHCPACK on {lease.address} "
        if family == 6:
            line = f"Reply PD: address {lease.prefix} "
        return line in (self._folder / f"dhcpd{family}.log").read_text()

    def await_grant(self, family, lease):
        """Require that the customer gets its address or prefix from the server that runs now."""
        if not wait_until(RETRY_S, lambda: self.has_granted(family, lease), poll_s=0.05):
            granted = lease.address if family == 4 else lease.prefix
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
            "-cf", configuration, "-lf", leases, self.device,
        )  # fmt: skip
        self._servers[family] = process, text

    def _spawn(self, log, *command, stdin=subprocess.DEVNULL):
        with (self._folder / log).open("w") as file:
            return subprocess.Popen(
                [*self._enter, *command], stdin=stdin, stdout=file, stderr=file, cwd=ROOT
            )

"""Write the configuration of dhcpcd, pppd and radvd for a line. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from hafw.config.providers import ProviderConfig, line_interface, routed_interface
from hafw.config.text_file import decode

HOOK = Path(__file__).with_name("report")
PREFERRED_S_MAX = 2700
VALID_S_MAX = 5400
"""The longest lifetimes that hosts are told (RFC 9096, section 4)."""
PASSWORD_CHARACTERS_MAX = 255
_ROUTER_LIFETIME_S = 1800
_HEADER = "# hafwd writes this file from `providers` in cluster.yaml."


def dhcpcd_file(name: str, provider: ProviderConfig, mac: str, reports: Path, address: str) -> str:
    """Return the configuration of the dhcpcd for IPv4.

    With an `address` to request, dhcpcd ignores its stored lease and begins with a DISCOVER.
    """
    lines = _dhcpcd_lines(name, provider, mac, reports)
    lines += [
        "ipv4only",
        "noarp",  # The gateways have the address already, and a failover must not give it up.
        "noipv4ll",
        "option domain_name_servers, classless_static_routes, interface_mtu",
        f"clientid {_client_id(provider)}".rstrip(),
    ]
    if provider.vendor_class:
        lines.append(f'vendorclassid "{provider.vendor_class}"')
    if address:
        lines.append(f"request {address}")
    return _text(lines)


def _client_id(provider: ProviderConfig) -> str:
    """Return the client identifier as octets, or "". A text has the type 0 (RFC 2132, 9.14)."""
    if not provider.client_id or provider.has_octets_as_id:
        return provider.client_id or ""
    return (b"\0" + provider.client_id.encode()).hex(":")


def dhcpcd6_file(
    name: str, provider: ProviderConfig, mac: str, reports: Path, *, asks_for_address: bool
) -> str:
    """Return the configuration of the dhcpcd for IPv6."""
    lines = _dhcpcd_lines(name, provider, mac, reports)
    lines += ["ipv6only", "option dhcp6_name_servers"]
    if not provider.pppoe:
        lines.append("ipv6rs")
        if asks_for_address:
            lines.append("ia_na 1")
    lines.append(f"ia_pd 2/::/{provider.prefix_length}" if provider.prefix_length else "ia_pd 2")
    return _text(lines)


def _dhcpcd_lines(name: str, provider: ProviderConfig, mac: str, reports: Path) -> list[str]:
    """Return the beginning of the configuration of a dhcpcd that only speaks the protocols."""
    return [
        _HEADER,
        f"script {HOOK}",
        f"env HAFW_REPORTS={reports}",
        f"duid {provider.duid or f'00:03:00:01:{mac}'}",
        "noconfigure",
        "nodelay",
        "noipv6rs",  # Or the DHCPv6 client would wait for the flags of an advertisement.
        "vendorclassid",
        f"interface {routed_interface(name, provider)}",
        "iaid 1",
    ]


def parse_password(content: bytes) -> str:
    """Return the password in a file, however an editor has saved it. Raises ValueError."""
    try:
        text = decode(content, "strict")
    except UnicodeDecodeError:
        raise ValueError("is not in UTF-8") from None
    lines = [line for line in text.replace("\r", "\n").split("\n") if line.strip()]
    if len(lines) != 1:
        raise ValueError("must have the password as its only line")
    password = lines[0].strip()
    if not password.isprintable() or len(password.encode()) > PASSWORD_CHARACTERS_MAX:
        raise ValueError(f"must have up to {PASSWORD_CHARACTERS_MAX} printable characters")
    return password


def pppd_file(name: str, provider: ProviderConfig, password: str, reports: Path) -> str:
    """Return the options of a pppd that dials once, and ends with its session."""
    login = provider.pppoe
    assert login is not None
    lines = [
        _HEADER,
        "plugin pppoe.so",
        f"nic-{line_interface(name)}",
        f"ifname {routed_interface(name, provider)}",
        f"user {_quoted(login.user)}",
        f"password {_quoted(password)}",
        f"mtu {login.mtu} mru {login.mtu}",
        "nodetach nopersist noauth hide-password noccp",
        "noipdefault nodefaultroute noproxyarp usepeerdns",
        "+ipv6" if provider.delegate else "noipv6",
        "pppoe-padi-timeout 1 pppoe-padi-attempts 3",
        # The first request is lost if the provider is not yet ready for the new session.
        "lcp-restart 1 lcp-max-configure 20",
        # While pppd waits for a Terminate-Ack, a PADT replaces the exit code of a refused login.
        "lcp-max-terminate 0",
        # As many requests as the router of another line may leave unanswered.
        "lcp-echo-interval 1 lcp-echo-failure 4 lcp-echo-adaptive",
        f"set {_quoted(f'HAFW_REPORTS={reports}')}",
        f"ip-up-script {_quoted(str(HOOK))}",
        # The system's scripts would change resolv.conf. pppd 2.4.9 has no such option for IPv6.
        "ip-down-script /bin/true",
    ]
    if login.service:
        lines.append(f"pppoe-service {_quoted(login.service)}")
    return _text(lines)


def session_settings(configuration: str) -> list[str]:
    """Return the lines of a configuration whose change needs a new session.

    pppd calls its hook only once, so a release that has the hook elsewhere must not end it.
    What dhcpcd asks for matters only until it has a lease.
    """
    for_start = "ip-up-script ", "request ", "ia_na "
    return [line for line in configuration.splitlines() if not line.startswith(for_start)]


def _quoted(text: str) -> str:
    """Return a line of text as one word of pppd's options (pppd(8), OPTIONS FILES)."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


class Advertisement(NamedTuple):
    """What the hosts of one segment are told. `network` is empty if the segment has none."""

    interface: str
    source: str
    network: str
    preferred_left_s: float
    valid_left_s: float
    retired: Collection[str]
    has_other_networks: bool


def advertised_s(left_s: float, limit_s: int) -> int:
    """Return a lifetime that does not outlast the lease, and that seldom changes."""
    if left_s >= limit_s:
        return limit_s
    return 0 if left_s < 1 else 1 << math.floor(math.log2(left_s))


def radvd_file(advertisements: Collection[Advertisement]) -> str:
    """Return the configuration of radvd. Retired networks get lifetimes of 0 (RFC 9096, 3.5)."""
    lines = [_HEADER]
    for entry in advertisements:
        lifetimes = dict.fromkeys(entry.retired, (0, 0))
        interval_s = 60
        if entry.network:
            valid_s = advertised_s(entry.valid_left_s, VALID_S_MAX)
            preferred_s = advertised_s(entry.preferred_left_s, PREFERRED_S_MAX)
            lifetimes[entry.network] = min(preferred_s, valid_s), valid_s
            interval_s = max(4, min(interval_s, (preferred_s or valid_s) // 3))
        # Without any network, hosts must not keep a default route (RFC 7084, L-4).
        is_router = entry.network or entry.has_other_networks
        lines += [
            f"interface {entry.interface} {{",
            "  AdvSendAdvert on;",
            f"  AdvRASrcAddress {{ {entry.source}; }};",
            f"  MinRtrAdvInterval 3; MaxRtrAdvInterval {interval_s};",
            f"  AdvDefaultLifetime {_ROUTER_LIFETIME_S if is_router else 0};",
        ]
        for network, (preferred_s, valid_s) in lifetimes.items():
            options = f"AdvPreferredLifetime {preferred_s}; AdvValidLifetime {valid_s};"
            lines.append(f"  prefix {network} {{ {options} }};")
        lines.append("};")
    return _text(lines)


def _text(lines: list[str]) -> str:
    """Join the lines of a file."""
    return "\n".join(lines) + "\n"

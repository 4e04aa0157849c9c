"""The conditions of the `providers` in cluster.yaml."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Kind, Need

PROVIDER_LINE = Kind(
    "provider_line",
    NOTE,
    "provider {provider} ({mode}) is {state}[, with {address}][, prefix {network}][: {reason}]",
    extra=["mac", "ipv6", "had_prefix"],
    takes=Need.INTERNET,
    takes_family=4,
)
"""`ipv6` says that the line has a prefix, and that its IPv6 router answers this gateway.

`had_prefix` says that the line has or has had one, so that hosts would miss IPv6.
"""
PROVIDER_SILENT = Kind(
    "provider_silent",
    FAILURE,
    "provider {provider} does not answer: {reason}",
    "check the modem and the line. If the provider knows you by a MAC other than {mac}, set "
    "providers.{provider}.mac",
    takes=Need.INTERNET,
    takes_family=4,
    failover=Failover.UNAFFECTED,
)
PROVIDER_NOT_FORWARDING = Kind(
    "provider_not_forwarding",
    FAILURE,
    "provider {provider} does not forward [{ipv6}IPv6|IPv4]: nothing comes back",
    "check the modem, and ask the provider",
    takes=Need.INTERNET,
    failover=Failover.UNAFFECTED,
)
PROVIDER_UNANSWERED = Kind(
    "provider_unanswered",
    FAILURE,
    "nothing comes back through provider {provider} from the only [{ipv6}IPv6|IPv4] address in "
    "use: either that server or the line is down",
    "try another server from a host; if none answers, check the modem, and ask the provider",
    failover=Failover.UNAFFECTED,
)
PROVIDER_REFUSES_LOGIN = Kind(
    "provider_refuses_login",
    FAILURE,
    "provider {provider} refuses the user name or the password",
    "correct providers.{provider}.pppoe or its password file, and run `hafwctl config apply`",
    takes=Need.INTERNET,
    failover=Failover.UNAFFECTED,
)
PROVIDER_CONFLICT = Kind(
    "provider_conflict",
    FAILURE,
    "provider {provider} has assigned {address}, which is not used because the site has {network}",
    "give the modem or that network other addresses",
    takes=Need.INTERNET,
    failover=Failover.BLOCKED,
)
PROVIDER_NO_ROUTER = Kind(
    "provider_no_router",
    FAILURE,
    "provider {provider} names no [{ipv6}IPv6|IPv4] router",
    "ask the provider, or check the modem's settings",
    takes=Need.INTERNET,
    failover=Failover.UNAFFECTED,
)
PROVIDER_IPV4_ONLY = Kind(
    "provider_ipv4_only",
    NOTE,
    "provider {provider} has offered no IPv6 prefix, so the hosts use only IPv4",
)
"""Setup asks every provider for a prefix, and many have none to give."""
PROVIDER_NO_PREFIX = Kind(
    "provider_no_prefix",
    WARNING,
    "provider {provider} delegates no usable IPv6 prefix",
    "ask the provider, or remove providers.{provider}.delegate",
    takes=Need.INTERNET,
    takes_family=6,
    failover=Failover.UNAFFECTED,
)
PROVIDER_PREFIX_TOO_SMALL = Kind(
    "provider_prefix_too_small",
    WARNING,
    "the prefix {network} of provider {provider} has no /64 with the number of segment {segment}",
    "lower the number in providers.{provider}.delegate, or set prefix_length there",
    failover=Failover.UNAFFECTED,
)
PROVIDER_NOT_RENEWING = Kind(
    "provider_not_renewing",
    WARNING,
    "provider {provider} does not renew {address}, which ends in {left_s} s",
    "ask the provider about its DHCP server",
    failover=Failover.UNAFFECTED,
)
PROVIDER_UNUSABLE = Kind(
    "provider_unusable",
    FAILURE,
    "this gateway cannot use provider {provider}: {reason}",
    extra=["group"],
    failover=Failover.BLOCKED,
)
PROVIDER_PORT_CONFIGURED = Kind(
    "provider_port_configured",
    WARNING,
    "{interface} has the address {address} from the system, so provider {provider} sees a second "
    "customer",
    "on {node}: remove the address, or the DHCP client, from the system's configuration of "
    "{interface}",
    failover=Failover.UNAFFECTED,
)
PROVIDER_LEASES_NOT_SHARED = Kind(
    "provider_leases_not_shared",
    FAILURE,
    "the providers' leases are not exchanged with {peer}, so a failover would wait for new ones",
    "check the sync links, and hafwd on {peer}",
    failover=Failover.DOUBTFUL,
)

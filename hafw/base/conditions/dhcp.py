"""The conditions of the replication of DHCP leases."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Kind

DHCP_LEASES_NOT_SENT = Kind(
    "dhcp_leases_not_sent",
    FAILURE,
    "DHCP leases do not reach {peer}, which could give out addresses twice: {reason}",
    "check the sync links, and hafwd and the clock on {peer}",
    extra=["group"],
    failover=Failover.DOUBTFUL,
)
DHCP_LEASES_NOT_STORED = Kind(
    "dhcp_leases_not_stored",
    FAILURE,
    "DHCP leases are not replicated: {error}",
    extra=["group"],
    failover=Failover.DOUBTFUL,
)
DHCP_LEASES_LEFT_OUT = Kind(
    "dhcp_leases_left_out",
    WARNING,
    "the gateways have {count} DHCP leases, but dnsmasq gets only {limit} of them",
    "raise dhcp-lease-max in dnsmasq's file",
    failover=Failover.UNAFFECTED,
)
DHCP_LEASES_MANY = Kind(
    "dhcp_leases_many",
    WARNING,
    "with {count} DHCP leases, dnsmasq may need seconds to answer DNS and DHCP after a takeover",
    "shorten the lease time in dhcp-range, or relay large networks to another DHCP server",
    failover=Failover.UNAFFECTED,
)

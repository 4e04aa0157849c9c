"""The reasons why a gateway is unfit, which means that it cannot forward a group.

`hafwctl status` shows them after "cannot forward". A heartbeat carries the text of the first one.
"""

from __future__ import annotations

from collections.abc import Iterable

from hafw.base.conditions.model import FAILURE, Failover, Follows, Kind, Need


def _reason(
    code: str,
    text: str,
    remedy: str,
    *follows: Follows,
    extra: Iterable[str] = (),
    inline: bool = True,
    takes: Need | None = Need.ROUTER,
    takes_family: int = 0,
) -> Kind:
    """Declare a reason whose remedy is to be carried out on the unfit node."""
    remedy = "on {node}: " + remedy
    return Kind(
        code,
        FAILURE,
        text,
        remedy,
        extra=extra,
        follows=follows,
        inline=inline,
        takes=takes,
        takes_family=takes_family,
        failover=Failover.COUNTED,
    )


_HAFWD_REPAIRS = "hafwd repairs it, or: `systemctl restart hafwd`"

_VLAN_NOT_SET_UP = Follows("vlan_not_set_up", node="node", segment="segment")

NO_CARRIER = _reason(
    "segment_no_carrier",
    "segment {segment}: no carrier on {interface}",
    "`ip link set {interface} up`; if it is up, check the cable and the switch port",
    _VLAN_NOT_SET_UP,
    inline=False,
)
NO_INTERFACE = _reason(
    "segment_no_interface",
    "segment {segment}: there is no interface {interface}",
    "`ip -br link`; create {interface} again, or correct or remove it in cluster.yaml",
    _VLAN_NOT_SET_UP,
    inline=False,
)
NO_POLICY = _reason(
    "unfiltered",
    "no policy is in force",
    "`hafwctl policy show`",
    Follows("policy_missing", node="node"),
)
FORWARDING_OFF = _reason(
    "forwarding_off",
    "[IPv6{ipv6}|IPv4] forwarding is off",
    "`sysctl -w [net.ipv6.conf.all.forwarding{ipv6}|net.ipv4.ip_forward]=1`",
)
INTERFACE_FORWARDING_OFF = _reason(
    "interface_forwarding_off",
    "IPv4 forwarding is disabled on {interface}",
    "`sysctl -w net.ipv4.conf.{interface}.forwarding=1`",
    takes_family=4,
)
ADDRESS_MISSING = _reason(
    "address_missing",
    "{interface} lacks {address} of segment {segment}",
    "`ip addr add {address} dev {interface}`",
    extra=["family"],
)
LINK_LOCAL_MISSING = _reason(
    "link_local_missing",
    "{interface} lacks a link-local address",
    "`ip addr add {address} dev {interface}`",
    takes_family=6,
)
VRF_NOT_ENABLED = _reason(
    "vrf_not_enabled",
    "{interface} is in a VRF",
    "set `vrf: true` in cluster.yaml, or `ip link set {interface} nomaster`",
)
VMAC_WRONG_VRF = _reason("vmac_wrong_vrf", "{interface} is in the wrong VRF", _HAFWD_REPAIRS)
ROUTE_MISSING = _reason(
    "route_missing",
    "no route to {network} on {interface}",
    "`ip route add {network} dev {interface}`",
)
ROUTE_COMPETES = _reason(
    "route_competes",
    "{network} is routed through {other_interface} instead of {interface}",
    "`ip route del {network} dev {other_interface}[ table {table}]`, "
    "and correct the system's configuration of {other_interface}",
)
NETWORKS_UNROUTED = _reason(
    "networks_unrouted",
    "no route through {interface} leads to {network}",
    "add a route via the segment's router, or repair the routing daemon that should learn it",
)
DEFAULT_ROUTE_MISSING = _reason(
    "default_route_missing",
    "no [IPv6{ipv6}|IPv4] default route for forwarding, a peer has one",
    "`ip[ -6{ipv6}] route add default via [{router}|ROUTER]`",
    takes=Need.INTERNET,
)

# ---- virtual MAC interfaces, which hafwd repairs -----------------------------------------------

VMAC_MISSING = _reason("vmac_missing", "{interface} is missing", _HAFWD_REPAIRS)
VMAC_DOWN = _reason("vmac_down", "{interface} is down", _HAFWD_REPAIRS)
VMAC_WRONG_MAC = _reason("vmac_wrong_mac", "{interface} has the wrong MAC address", _HAFWD_REPAIRS)
VIP_MISSING = _reason(
    "vip_missing", "{interface} lacks {address}[ and others{more}]", _HAFWD_REPAIRS
)
GATE_MISSING = _reason("gate_missing", "{interface} has no gate", _HAFWD_REPAIRS, takes=None)

# ---- found by hafwd, which tells hafw-leased ---------------------------------------------------

POLICY_OUTDATED = _reason(
    "policy_outdated",
    "it lacks the cluster's policy, and has only an older one",
    "`hafwctl policy show`; if its release is too old to read the policy, upgrade it",
    takes=None,
)

NOT_STEERED = _reason(
    "not_steered",
    "packets on routed segments do not reach its groups",
    "`journalctl -u hafwd --grep steering_failed`",
    Follows("relay_failed", node="node"),
)

SELF_TEST_FAILED = _reason(
    "self_test_failed",
    "its self-test from {segment} to {other} failed while it was ACTIVE",
    "remove what drops forwarded packets; if it stays unfit, `systemctl restart hafwd`",
    inline=False,
)

INSPECTION_FAILS = _reason(
    "inspection_fails",
    "the inspection engine has failed: {reason}",
    "restart the engine, with every queue of `inspection` in policy.yaml",
    inline=False,
)

ROUTING_DAEMON_DOWN = _reason(
    "routing_daemon_down",
    "the routing daemon {program} does not answer: {reason}",
    "restart the routing daemon; if it runs, check routed.daemon_socket in cluster.yaml",
    inline=False,
)
NO_BGP_NEIGHBOUR = _reason(
    "no_bgp_neighbour",
    "segment {segment}: no BGP neighbour for IPv{family}",
    "`vtysh -c 'show bgp summary'` or `birdc show protocols`",
    inline=False,
)
HEALTH_PORT_CLOSED = _reason(
    "health_port_closed",
    "health port {port} cannot be opened: {error}",
    "`ss -tanp sport = {port}`, and stop that program or change health_port",
    inline=False,
)

_DROPS = "chain {chain} drops all new flows"
RULE_DROPS_FLOWS = _reason(
    "rule_drops_flows", _DROPS, "`nft -a list chain {chain}`, and delete that rule"
)
CHAIN_DROPS_FLOWS = _reason(
    "chain_drops_flows", _DROPS, "`nft 'add chain {chain} {{ policy accept; }}'`"
)
IPTABLES_DROPS_FLOWS = _reason(
    "iptables_drops_flows", _DROPS, "`[ip6tables{ipv6}|iptables] -P FORWARD ACCEPT`"
)

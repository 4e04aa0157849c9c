"""The conditions of the data-path self-test. Each failure names the hop that loses the probes.

`family` is 0 if both IPv4 and IPv6 fail. `peer` is the gateway that sent the probes.
"""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind, Need

_PROBES = "self-test of {group}: [IPv{family} ]probes"

PORT_DEAD = Kind(
    "self_test_port",
    FAILURE,
    "self-test: hosts on {segment} answer another gateway, but not this one",
    "check the cable, switch port and VLAN of {node} on {segment}",
    takes=Need.ROUTER,
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
MAC_REFUSED = Kind(
    "self_test_mac_refused",
    FAILURE,
    "self-test: its port on {segment} refuses other MAC addresses than its own",
    "allow [the virtual MAC of {group} ({mac})|both the virtual MAC 00:00:5e:00:01:xx (xx is each "
    "group's VRID in hexadecimal) and the spare MAC {mac}] "
    "for {node} in the hypervisor's MAC filter or the switch's port security, or "
    "list {segment} under the group's own_mac[; a BACKUP is tested again by "
    "`hafwctl group move {group} {node} --force`]",
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
"""`group` is empty if the spare MAC has shown the fault."""
_BEHIND_MAC_FILTER = Follows("self_test_mac_refused", node="node", segment="segment")
UNRESOLVED = Kind(
    "self_test_unresolved",
    FAILURE,
    "self-test of {group}: {peer} gets no MAC address for the [IPv{family} ]VIP on {segment}",
    "allow the VIP on the port of {node}: look for ARP or ND inspection, an IP filter in the "
    "hypervisor, and MLD snooping without a querier",
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
SEGMENT_LOSES = Kind(
    "self_test_segment",
    FAILURE,
    _PROBES + " to or from {peer} do not cross segment {segment}",
    "check both gateways' cables, switch ports, VLANs and routes on {segment}",
    follows=[
        Follows("self_test_port", node="node", segment="segment"),
        Follows("self_test_port", node="peer", segment="segment"),
        Follows("link_unreachable", node="node", peer="peer", link="segment"),
        Follows("address_missing", node="node", segment="segment"),
        Follows("address_missing", node="peer", segment="segment"),
    ],
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
GROUP_MAC_LOSES = Kind(
    "self_test_group_mac",
    FAILURE,
    _PROBES + " from {peer} reach this node's own MAC on {segment}, but not the virtual MAC",
    "look up the virtual MAC in the switch: another router may use the VRID, or port security "
    "may refuse it",
    follows=[_BEHIND_MAC_FILTER],
    takes=Need.ROUTER,
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
FORWARDING_LOSES = Kind(
    "self_test_forwarding",
    FAILURE,
    _PROBES + " come in on {segment}, and this node does not forward them to {other}",
    "on {node}: `nft list ruleset; ip rule; ip route show table all`, and look for foreign rules, "
    "routes, tc filters and br_netfilter",
    follows=[
        Follows(code, node="node")
        for code in (
            "self_test_failed",
            "forwarding_off",
            "interface_forwarding_off",
            "rule_drops_flows",
            "chain_drops_flows",
            "iptables_drops_flows",
        )
    ],
    takes=Need.ROUTER,
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
CONNTRACK_LOSES = Kind(
    "self_test_conntrack",
    FAILURE,
    _PROBES + " are not forwarded, and the conntrack table is full",
    "on {node}: `sysctl net.netfilter.nf_conntrack_max`, and raise it on every gateway",
    takes=Need.ROUTER,
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
DELIVERY_LOSES = Kind(
    "self_test_delivery",
    FAILURE,
    _PROBES + " are forwarded to {segment}, but only this node's own packets reach {peer} there",
    "look for a source guard or an ACL on the switch of {segment}",
    follows=[_BEHIND_MAC_FILTER],
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)
SIZE_LOSES = Kind(
    "self_test_size",
    FAILURE,
    _PROBES + " of {mtu} bytes from {peer} are lost on {segment}, and small ones pass",
    "give both gateways and the switch the same MTU on {segment}",
    failover=Failover.BLOCKED | Failover.DOUBTFUL,
)

PASSES = Kind("self_test_passes", NOTE, "self-test: {count} of {limit} paths through it pass")
IDLE = Kind("self_test_idle", NOTE, "self-test: no other gateway sends probes through it")
STALLED = Kind(
    "self_test_stalled",
    WARNING,
    "the self-test does not run, although heartbeats arrive from {peers: and }, so a port that "
    "dies with its carrier up would cause no failover",
    "let UDP port {port} pass on the links between {node} and {peers: and }; on each of them, "
    "`journalctl -u hafwd --grep probed`",
    follows=[
        Follows(code, node=side)
        for code in (
            "probed_crashed",
            "probed_hangs",
            "hafwd_down",
            "segment_no_carrier",
            "segment_no_interface",
            "sync_links_cut",
            "cluster_file_differs",
        )
        for side in ("node", "peers")
    ],
    failover=Failover.DOUBTFUL,
)
INCONCLUSIVE = Kind(
    "self_test_inconclusive",
    NOTE,
    "self-test: the virtual MAC is unproven on {segment}, where no host answers and no gateway "
    "hears it; either this port refuses it, or the others' cards use source pruning",
    "connect a host to {segment}, or run `hafwctl doctor` on the other gateways",
)
SWITCH_WAITED = Kind(
    "self_test_switch_waited",
    NOTE,
    "self-test of {group}: a switch on {segment} kept the virtual MAC at the previous port for "
    "{count} s after the takeover",
    "an Open vSwitch bond in the mode balance-slb does that after a recent move: wait 10 s "
    "between moves, or use another bond mode",
)
PROBED_CRASHED = Kind(
    "probed_crashed",
    FAILURE,
    "self-test: hafw-probed was down: {reason}",
    follows=[Follows("daemon_keeps_exiting", where={"daemon": "probed"}, node="node")],
    failover=Failover.UNAFFECTED,
)
PROBED_HANGS = Kind(
    "probed_hangs",
    FAILURE,
    "self-test: hafw-probed hangs",
    "on {node}: `kill -9 {pid}`",
    failover=Failover.UNAFFECTED,
)

"""The constraints between keys, as the reference pages list them."""

CLUSTER_CONSTRAINTS = (
    "`lease.lease_ms` must be at least three times `lease.heartbeat_ms`, so that a lease survives "
    "two lost heartbeats.",
    "`sync.hold_s` must be at least twice `sync.refresh_s`, so that a replica survives one missed "
    "refresh.",
    "`damping.quiet_s` must not exceed `damping.quiet_s_max`.",
    "`lease.port`, `sync.port` and `raft.port` must differ. `cpus.lease` and `cpus.policy` must "
    "be different CPUs.",
    "Node ids, group indexes and VRIDs must be unique.",
    "A gateway must have segments, and a witness must have none.",
    "An interface may belong to only one segment and one link, and the networks of a node's "
    "segments must not overlap. "
    "Routed segments and routed links may, however, share an interface and its "
    "addresses. Exactly one of the segments on that interface must then omit `networks`. "
    "Addresses that no other segment lists belong to that segment.",
    "A link on the interface of an Ethernet segment must use that segment on all gateways, with "
    "their addresses there. The link must not be routed, the segment must not be quiet, and the "
    "cluster can have neither routed segments nor `vrf`. `balance`, `quorum: two-node` and "
    "`quorum: take-over` need another link between the gateways.",
    "`quorum: take-over` requires exactly two gateways and one witness, a lease of at least four "
    "heartbeats, and a segment that is not quiet. It cannot be combined with `aws`.",
    "`quorum: two-node` requires exactly two nodes, both of them gateways. `lease.lease_ms` must "
    "then be at least four times `lease.heartbeat_ms`.",
    "The nodes' addresses must be unique. An address may be a /32 or /128 only on a routed "
    "segment or link.",
    "A link or segment must have the same subnet on every node that has it, unless it is routed.",
    "A link's addresses must be all IPv4 or all IPv6, and must not be IPv6 link-local addresses.",
    "The `networks` of two routed segments must not overlap. The same applies to the `networks` "
    "of two groups.",
    "A group must have a `vrid` if it has VIPs on a segment that is not routed. A group with only "
    "routed segments must not have a `vrid`.",
    "Keys that need shared Ethernet, such as `own_mac`, `own_next_hop`, `proxy_arp` and "
    "`send_from_virtual_mac`, must not name a routed segment. A group with a routed segment "
    "cannot use `balance`.",
    "The groups in `shards` must have the same segments, all of them routed.",
    "In `stands_for`, `vip` must be an IPv4 VIP of a routed segment, and `address` must not be "
    "used for anything else.",
    "A group's `aws` may name only that group's routed segments and VIPs. Each route or Elastic "
    "IP may appear only once.",
    "`announce` needs `routed.daemon`, and may name only routed segments of its group. Two "
    "groups, or a group and `shards`, must not announce the same prefix.",
    "Any two nodes must share a link. Any two gateways of a group with `balance` must share a "
    "link that is not routed.",
    "`sync.segments` may list only segments that the gateways have, and none of them twice.",
    "`self_test.skip` may list only segments that the gateways have. `self_test.port` and "
    "`self_test.probe_port` must not be used for anything else.",
    "`api.port` must differ from `metrics.port`, `sync.snapshot_port` and `raft.port`.",
    "A group's `order` may list only gateways that have all of the group's segments. It must not "
    "list a gateway twice.",
    "A group's `weights` may name only gateways in its `order`, and at least one weight must be "
    "above 0.",
    "A gateway needs an IPv4 address of its own on each segment where its group has an IPv4 VIP.",
    "A VIP must be a unique unicast address, and must not be a node's own address. An IPv6 "
    "link-local VIP, such as fe80::1, has to be unique only within its segment.",
    "A host in `proxy_arp` may be on only one segment, and must not have one of the cluster's "
    "addresses. The group needs a VIP of the host's address family on `segment` and on "
    "`answer_on`.",
    "`send_from_virtual_mac` may list only segments on which the group has VIPs.",
    "`own_mac` may list only segments on which the group has VIPs, which no other group uses, "
    "and which are in neither `own_next_hop` nor `send_from_virtual_mac`. The group cannot use "
    "`balance`. If a link shares the interface of such a segment, no group can.",
    "A segment cannot be in both `quiet_segments` and `sync.segments`. With `quorum: two-node`, "
    "`quiet_segments` must not list all segments.",
    "An `active_only` device needs a `group`, and an exact interface name instead of a prefix "
    "such as `ppp*`.",
    "A provider must have a name that no segment or device has, and a segment of its own that is "
    "neither routed, nor in `own_mac`, nor used by a link. Only one provider may have `delegate`. "
    "Its group cannot use `balance`, and the cluster cannot use `vrf`.",
    "An entry of `vlans` must not be on another VLAN, carry a link, overlap a link's network, or "
    "be routed. Two VLANs on one port need different IDs. The cluster cannot use `vrf`.",
    "An entry of `devices` must not have the name of a segment, and its interface must not belong "
    "to a segment, a link or another entry.",
    "`own_next_hop` may list only segments that all gateways of the group have. Two groups must "
    "not have the same segment in `own_next_hop`.",
    "`ignore_conflicts` may list only segments on which the group has a VIP.",
    "An upstream check must be on a segment of the group, and must ping an address outside the "
    "cluster. Every gateway of the group needs its own address on that segment, in the same "
    "family as the pinged address.",
    "`optional_segments` and `segment_weights` may name only segments of the group, and no "
    "segment may be in both. `optional_segments` must not list all of the group's segments.",
    "A group's `addresses` must be outside the networks of all segments and links. The group's "
    "`routes` must not override the routes to those networks. Each entry of `addresses` or "
    "`routes` may appear only once in the file.",
    "The `groups` and `nodes` of a check must exist. If the check names a `segment`, every "
    "gateway that runs the check must have that segment.",
    "The `group` of a service must exist. A unit or a file may belong to only one service.",
)
"""The constraints that `hafw.config.constraints` and the models check."""

POLICY_CONSTRAINTS = (
    "A segment or device may be in only one zone. The zones `any` (every segment and device) and "
    "`self` (the node) are built in.",
    "Zones, services and lists of addresses that a rule or a test names must be declared in the "
    "file, or be built in.",
    "`except_from` and `except_to` must leave at least one zone. A policy that uses them must "
    "have every segment and device in a zone.",
    "The source, destination and services of a rule must have an address family in common.",
    "A MAC address can be only a source, and not in `notrack`. Its entry must be for packets from "
    "an Ethernet segment.",
    "NAT rules cannot translate the packets that a gateway sends itself.",
    "`sync` requires a rule that accepts forwarded packets. `limit_per_source` requires a rule "
    "with `action: accept`.",
    "`owner` and `handoff` require a rule that accepts forwarded flows and has `sync: always`. A "
    "gateway that `owner` names must be in a group's `order` and have an id of at most 32. The "
    "rule's flows are handed off at once to the gateway in `owner`.",
    "A rule with `ask` must have `action: accept`, must name a declared classifier, and must not "
    "have `self` in `from` or `to`.",
    "`inspect` requires a rule that accepts forwarded flows and has `sync: always`. The rule must "
    "not have `owner`, `handoff` or `synproxy`.",
    "A NAT rule must not use a node's own address. An `snat` entry may have only one address, "
    "range or network per address family.",
    "The address range of an `snat` entry must either consist entirely of one group's VIPs, or "
    "contain no VIP. The same applies to the `outside` network of a `netmap` entry.",
    "In a `netmap` entry, `inside` and `outside` must have the same family and prefix length. In "
    "a `dnat` or `redirect` entry, `weights` must have one number per entry of `to`.",
    "An uplink may have one router per address family, which must be on the uplink's segment. "
    "Uplinks must have different ids.",
    "If the `to` of a `dnat` or `redirect` entry includes a port, the entry must match a single "
    "port of each protocol.",
    "hafw still checks a disabled entry for errors, such as an undeclared zone. It does not check "
    "the entry against cluster.yaml.",
    "The segments that the policy names must exist in cluster.yaml. A group needs a VIP on each "
    "outgoing segment of a masquerade.",
    "The `vip` of a `dnat` entry must list VIPs of the cluster, at least one for each address "
    "family that occurs in `to`. Without `vip`, the entry uses all VIPs of the segments in `on`.",
    "hafw refuses a NAT rule if one of the rule's segments, zones or addresses would have no "
    "effect on any gateway. For example, a rule for packets from zone `dmz` needs a group that "
    "forwards traffic from `dmz`. If the rule translates the source to a VIP, the VIP must belong "
    "to the group that receives the packets.",
)
"""The checks of `policy_problems`, `site_problems` and `hafw.policy.compiler.nat_coverage`."""

"""The names and keys by which other programs find things in hafw's nftables tables. Pure."""

from __future__ import annotations

from zlib import crc32

from hafw.base.flow import USER_LABELS

POLICY_TABLE = "hafw_policy"
REPLACED_TABLES = ("hafw_policy",)
KEPT_TABLES = ("hafw_state",)
TABLES = ("hafw_policy", "hafw_state")
"""The tables that hafw owns, all of family inet."""
FORMER_TABLES = ("hafw_cluster",)
"""Tables of older releases, which a load deletes. No other table is ever touched."""
MARKER = "loaded-"
"""The name prefix of the empty chain that carries the ruleset's hash
(`hafw.policy.compiler.compile`)."""
CHECKED_UPLINK_SET = "checked_uplink_{}"
"""The set with the id and the interface of an uplink that a check of cluster.yaml names."""
LINE_ROUTERS = {4: "255.255.255.255", 6: "ff02::2"}
"""What the sets of the uplinks have in place of a provider's router, by IP version."""
INSPECT_QUEUES_SET = "inspect_queues"
"""The set with the number of each inspection queue, and 1 for `fail: accept`."""
INSPECT_DEVICES_SET = "inspect_devices"
"""The set of the interfaces between which inspection is shared. hafwd fills it."""
FIXED_SOURCES_SET = "fixed_sources"
"""The set with the first and last address of each IPv4 range that the policy names for source NAT.
It exists if a device is `active_only`."""
ROUTER_MAC_PREFIX = "router_mac"
"""The name prefix of the sets with the MAC of an uplink's router. hafwd fills them."""
UPLINK_MTU_SET = "uplink_mtus"
"""The set with each uplink's bits of the ct mark, and its MTU above them. hafwd fills it."""
UPLINK_MTU_SHIFT = 16
UPLINK_MTUS = (576, 1000, 1200, 1280, 1340, 1380, 1400, 1420, 1440, 1460, 1480, 1492, 1500)
"""The values to which the MTUs in that set are rounded down."""
OWN_MAC_SENDERS_SET = "own_mac_senders"
"""The set with the interface and MAC of each host that sends a group's packets to our own MAC."""
LOST_REPLIES_SET = "lost_replies"
"""The set with the interface, MAC and family of each host whose replies are dropped there."""
TUNNEL_ENDS_SET = "tunnel_ends{}"
"""The sets, by IP version, with the addresses and destination port of forwarded tunnels."""
SIGHTING_S = 3
"""How long a packet's record stays in those sets."""
PICKUP_SET = "pickup"
"""The set with the ct mark of each group whose connections are picked up. hafwd fills it."""
CLIENT_PORT_MIN = 32768
"""The first ephemeral port of Linux. Windows, macOS and iOS begin at 49152 (RFC 6335)."""
UNVERIFIED_SET = "unverified{}"
"""The sets, by IP version, with the servers' packets for which translated clients wait."""
STRAYS_SET = "strays{}"
"""The sets, by IP version, with the addresses and ports of servers' packets without an entry."""
VPN_KINDS = ("ovpn", "ovpn-dco", "tun", "vti", "vti6", "wireguard", "xfrm")
"""The kinds of tunnels that encrypt."""
PLAIN_KINDS = (
    "erspan", "geneve", "gre", "gretap", "ip6erspan", "ip6gre", "ip6gretap", "ip6tnl", "ipip",
    "sit", "vxlan",
)  # fmt: skip
"""The kinds of the other tunnels."""
TUNNEL_LABEL = USER_LABELS
"""The conntrack label of the flows that must stay in a tunnel."""
TUNNEL_CHAIN = "tunnel_flows"
TUNNEL_COMMENT = "its connection began through a tunnel"
"""The chain that checks those flows, and the comment of its rules that drop."""
DIALLED_PREFIX = "dialled_"
"""The name prefix of the sets with the peers that have dialled a VIP at a tunnel's port."""
ZONE_CHAIN_PREFIX = "zones_"
"""The name prefix of the chains with the rules of some zones, and of the maps that lead there."""
LIMIT_PREFIX = "limit_"
"""The name prefix of the sets and objects that hold the state of a rule's limits."""
NAMES_SET = "rule_names"
"""A set in table hafw_policy that maps keys to rule names, which are the elements' comments. A key
is the rule's number or its `log_key`. One extra key is `MASK_KEY` plus the mask of the ct mark
bits that hold rule numbers.
"""
MASK_KEY = 1 << 16


def router_mac_set(uplink_id: int, family: int) -> str:
    """Return the name of the set with the MAC of an uplink's router for one IP version."""
    return f"{ROUTER_MAC_PREFIX}{family}_{uplink_id}"


def log_key(group: int, prefix: str) -> int:
    """Return the key in the set of rule names for a rule that logs with this group and prefix."""
    return 1 << 31 | crc32(prefix.encode(), group)

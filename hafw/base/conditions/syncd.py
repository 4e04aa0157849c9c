"""The conditions of hafw-syncd."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind

# ---- flows -------------------------------------------------------------------------------------

HOLDER_NOT_SYNCED = Kind(
    "holder_not_synced",
    FAILURE,
    "group {group}: this node is ACTIVE but not synced: {reason}",
    failover=Failover.COUNTED,
)
DIGESTS_DIFFER = Kind(
    "digests_differ",
    WARNING,
    "group {group}: digests differ from the holder's after {count} repairs; the whole group is "
    "fetched again",
    failover=Failover.UNAFFECTED,
)
FLOWS_LOST_MARK = Kind(
    "flows_lost_mark",
    WARNING,
    "group {group}: {count} flows lost the group's ct mark and are no longer replicated; does a "
    "foreign rule set the ct mark without a mask? Its upper 16 bits are hafw's",
    failover=Failover.LOSES_FLOWS,
)
FLOW_MARKS_RESTORED = Kind(
    "flow_marks_restored",
    WARNING,
    "group {group}: {count} flows had lost their ct mark before this node took over, and have it "
    "again; does a foreign rule or tool set it without a mask? Its upper 16 bits are hafw's",
    failover=Failover.UNAFFECTED,
)
REPLICA_MARKS_RESTORED = Kind(
    "replica_marks_restored",
    WARNING,
    "group {group}: the ct mark of {count} replicas was changed by another program and has been "
    "restored; whatever sets it must leave its upper 16 bits, which are hafw's",
    failover=Failover.UNAFFECTED,
)
CONNTRACK_FLUSHED = Kind(
    "conntrack_flushed",
    FAILURE,
    "the conntrack table was flushed (conntrack -F?): {count} flows were put back. To end flows "
    "use hafwctl conntrack delete",
    failover=Failover.UNAFFECTED,
)
_FIND_FLOOD = "look for the source of the new flows with `hafwctl top`"
UNANSWERED_FLOWS_POSTPONED = Kind(
    "unanswered_flows_postponed",
    WARNING,
    "group {group}: new flows came too fast for {peer}, so unanswered ones are not replicated "
    "yet; a failover would lose only flows that have had no reply",
    _FIND_FLOOD,
    failover=Failover.UNAFFECTED,
)
YOUNG_FLOWS_POSTPONED = Kind(
    "young_flows_postponed",
    WARNING,
    "group {group}: new flows came too fast for {peer}, so young ones are not replicated yet; a "
    "failover would lose the connections of the last {age_s} s, and brief or unanswered flows",
    _FIND_FLOOD,
    failover=Failover.LOSES_FLOWS,
)
FLOWS_POSTPONED = (UNANSWERED_FLOWS_POSTPONED, YOUNG_FLOWS_POSTPONED)
REPLICATION_LAGS = Kind(
    "replication_lags",
    WARNING,
    "{peer} stores new flows {age_s} s late, so a failover would lose the newer connections",
    _FIND_FLOOD,
    failover=Failover.LOSES_FLOWS,
)
EVENT_FILTER_FAILED = Kind(
    "event_filter_failed",
    FAILURE,
    "{error}: hafw-syncd also reads the events of its own replicas, which costs CPU",
    failover=Failover.UNAFFECTED,
)

# ---- the fast path -----------------------------------------------------------------------------

FAST_PATH_FAILED = Kind(
    "fast_path_failed",
    WARNING,
    "the fast path cannot run, so packets take the slow path: {error}",
    failover=Failover.UNAFFECTED,
)
FAST_PATH_OFF = Kind("fast_path_off", NOTE, "the fast path is not used: {reason}")
OBSTACLE_ADVICE = (
    "; this costs only CPU time. To use the fast path, remove the obstacle or limit it to new "
    "connections (ct state new): /usr/share/doc/hafw/operating/fast-path.md"
)
"""The end of a note about a rule or tc filter that keeps the fast path off."""
FAST_PATH_PARTLY_OFF = Kind(
    "fast_path_partly_off", NOTE, "the fast path is not used on {text}: {reason}" + OBSTACLE_ADVICE
)
FAST_PATH_FULL = Kind(
    "fast_path_full",
    NOTE,
    "the fast path has no room for more than {count} flows, so further flows stay slow; raise "
    "fast_path.flows_max",
)

# ---- links -------------------------------------------------------------------------------------

_PATH = "[sync link {link}][segment {segment}] ({interface})"
_DROPPED_BY_FILTER = [
    Follows(code, node=side)
    for code in ("chain_drops_heartbeats", "iptables_drops_heartbeats")
    for side in ("node", "peer")
]

SYNC_LINK_UNUSABLE = Kind(
    "sync_link_unusable",
    FAILURE,
    "sync link {link} ({interface}, {address}): {error}",
    failover=Failover.COUNTED,
)
SYNC_LINKS_CUT = Kind(
    "sync_links_cut",
    FAILURE,
    "all sync links to {peer} are cut: replication goes over segment {segment} ({interface})",
    follows=[*_DROPPED_BY_FILTER, Follows("cut_off", node="node")],
    failover=Failover.COUNTED,
)
SYNC_UNICAST_LOST = Kind(
    "sync_unicast_lost",
    FAILURE,
    "the sync links from {peer} pass multicast and no unicast: replication goes over segment "
    "{segment} ({interface})",
    failover=Failover.UNAFFECTED,
)
SYNC_MULTICAST_LOST = Kind(
    "sync_multicast_lost",
    WARNING,
    "sync link {link} ({interface}): multicast to {address} does not reach {peer}, unicast does, "
    "so everything is sent to it by unicast. Does a switch snoop IGMP without a querier? Or set "
    "sync.transport to unicast",
    failover=Failover.UNAFFECTED,
)
SYNC_PATH_MTU = Kind(
    "sync_path_mtu",
    WARNING,
    _PATH
    + ": datagrams of more than {size} bytes do not reach {peer}; the path has an MTU of less "
    "than {mtu}. All datagrams are made smaller meanwhile",
    failover=Failover.UNAFFECTED,
)
SNAPSHOT_SERVER_FAILED = Kind(
    "snapshot_server_failed", FAILURE, "snapshot server {what}: {error}", failover=Failover.COUNTED
)

# ---- hand-off ----------------------------------------------------------------------------------

HANDOFF_FAILED = Kind(
    "handoff_failed",
    FAILURE,
    "group {group}: flows cannot be handed off: {error}",
    failover=Failover.UNAFFECTED,
)
DISPATCH_MTU_TOO_SMALL = Kind(
    "dispatch_mtu_too_small",
    FAILURE,
    "group {group}: the MTU of link {link} is too small for dispatched packets",
    "on {node}: `ip link set {interface} mtu {mtu}`",
    inline=True,
    failover=Failover.UNAFFECTED,
)
DISPATCH_LINK_FAILS = Kind(
    "dispatch_link_fails",
    FAILURE,
    "group {group}: link {link} carries no dispatched packets to {peer}: it has to pass an MTU of "
    "{mtu}, and frames from more than one MAC address",
    failover=Failover.UNAFFECTED,
)

# ---- other routers on the segments -------------------------------------------------------------

_OTHER_VRID = "give group {group} another vrid in cluster.yaml, or the other router another ID"

VRID_CONFLICT = Kind(
    "vrid_conflict",
    FAILURE,
    "segment {segment}: the {protocol} router {address} uses VRID {vrid} and the virtual MAC "
    "{mac} of group {group}",
    _OTHER_VRID,
    failover=Failover.UNAFFECTED,
)
VRID_SHARED = Kind(
    "vrid_shared",
    WARNING,
    "segment {segment}: the {protocol} router {address} uses VRID {vrid} of group {group}, so far "
    "with another MAC ({mac})",
    _OTHER_VRID,
    failover=Failover.UNAFFECTED,
)
VIRTUAL_MAC_CONFLICT = Kind(
    "virtual_mac_conflict",
    FAILURE,
    "segment {segment}: the host {address} uses the virtual MAC {mac} of group {group}",
    _OTHER_VRID,
    failover=Failover.UNAFFECTED,
)
VIP_CONFLICT = Kind(
    "vip_conflict",
    FAILURE,
    "segment {segment}: the host {mac} uses the VIP {address}[ and {count} more] of group {group}",
    "find {mac} in the switch's address table, and remove {address} from that host; if it is "
    "an ARP proxy, add {segment} to the group's ignore_conflicts",
    failover=Failover.COUNTED,
)
CONFLICTS_NOT_DETECTED = Kind(
    "conflicts_not_detected",
    WARNING,
    "hafw-syncd cannot listen on {interface} for other hosts with a group's addresses: {error}",
    failover=Failover.UNAFFECTED,
)
FIRST_PACKETS_NOT_HELD = Kind(
    "first_packets_not_held",
    NOTE,
    "a switchover drops the first packets of new connections, because hafw-syncd cannot read "
    "NFLOG group 26727: {error}",
)

# ---- the sync key ------------------------------------------------------------------------------

KEY_FILE_REFUSED = Kind("key_file_refused", FAILURE, "{error}", failover=Failover.UNAFFECTED)
KEY_ROTATION_MISSED = Kind(
    "key_rotation_missed",
    FAILURE,
    "what {peer} sends is refused: it is encrypted with key {key}, which {observer} does not "
    "have; one of the two missed a rotation: compare hafwctl key show on both. Copy the newer "
    "keys to the one behind (hafwctl key init --force --from COPY), and restart hafwd there",
    failover=Failover.COUNTED,
)
KEY_ROTATIONS_CONFLICT = Kind(
    "key_rotations_conflict",
    FAILURE,
    "two rotations of the sync key were started: {peer} has another key {key} ({other_digest}) "
    "than {observer} ({digest}); hafwctl key rotate completes one of them",
    failover=Failover.UNAFFECTED,
)
KEY_ROTATION_UNDER_WAY = Kind(
    "key_rotation_under_way",
    NOTE,
    "a rotation of the sync key is under way, {state} here: decrypts with keys {text}, encrypts "
    "with {key}; if it was interrupted, run hafwctl key rotate again",
)

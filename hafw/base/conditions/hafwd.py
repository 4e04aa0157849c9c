"""The conditions of hafwd's own components."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind, Need

# ---- child processes ---------------------------------------------------------------------------

_WITHOUT_POLICY = Follows("policy_missing", only={"daemon": "leased"}, node="node")

HAFWD_DISABLED = Kind(
    "hafwd_disabled",
    WARNING,
    "hafwd is disabled, so it would not start after a reboot",
    "on {node}: `systemctl enable hafwd`",
    failover=Failover.UNAFFECTED,
)
SCRIPT_MISSING = Kind(
    "script_missing",
    FAILURE,
    "on_role of group {group} needs {file}, which is missing or not executable",
    "copy the script to {node}, or list it in cluster.yaml (services)",
    failover=Failover.BLOCKED,
)
CHILD_NOT_ANSWERING = Kind(
    "child_not_answering",
    FAILURE,
    "hafw-{daemon} (pid {pid}) has not answered for {age_s:.0f} s; it is not killed: find out why "
    "it hangs",
    follows=[
        Follows("daemon_silent", node="node", daemon="daemon"),
        Follows("daemon_stopped", node="node", daemon="daemon"),
    ],
    failover=Failover.COUNTED,
)
CHILD_EXITED = Kind(
    "child_exited",
    FAILURE,
    "hafw-{daemon} is down: {reason}",
    follows=[Follows("daemon_down", node="node", daemon="daemon")],
    failover=Failover.COUNTED,
)
CHILD_NOT_STARTED = Kind(
    "child_not_started",
    FAILURE,
    "hafw-{daemon} is not started: {reason}",
    follows=[_WITHOUT_POLICY],
    failover=Failover.COUNTED,
)
DAEMON_KEEPS_EXITING = Kind(
    "daemon_keeps_exiting",
    FAILURE,
    "{program} keeps exiting, {count} times so far[: {reason}]",
    "on {node}: `journalctl -u hafwd`; after an upgrade, go back to the previous release",
    extra=["daemon"],
    follows=[Follows("daemon_down", node="node", daemon="daemon")],
    failover=Failover.COUNTED,
)
COMPONENT_FAILED = Kind(
    "component_failed",
    FAILURE,
    "{error} (in hafwd's {what}, which keeps trying)",
    failover=Failover.UNAFFECTED,
)
"""A system call has failed in one part of hafwd. The other parts go on."""

ACCTD_CRASHED = Kind(
    "acctd_crashed",
    FAILURE,
    "accounting: hafw-acctd was down, records are missing: {reason}",
    follows=[Follows("daemon_keeps_exiting", where={"daemon": "acctd"}, node="node")],
    failover=Failover.UNAFFECTED,
)
ACCTD_HANGS = Kind(
    "acctd_hangs",
    FAILURE,
    "accounting: hafw-acctd hangs",
    "on {node}: unless it waits for its disk, `kill -9 {pid}`",
    inline=True,
    failover=Failover.UNAFFECTED,
)
ACCOUNTING_NOTE = Kind("accounting_note", NOTE, "accounting: {text}")
CLASSD_CRASHED = Kind(
    "classd_crashed",
    FAILURE,
    "hafw-classd was down, and fail modes applied: {reason}",
    follows=[Follows("daemon_keeps_exiting", where={"daemon": "classd"}, node="node")],
    failover=Failover.UNAFFECTED,
)
CLASSD_NOT_CONFIGURED = Kind(
    "classd_not_configured",
    FAILURE,
    "hafw-classd does not know the policy's classifiers: {error}",
    failover=Failover.BLOCKED,
)
ROLE_ROUTE_REFUSED = Kind("role_route_refused", FAILURE, "{text}", failover=Failover.UNAFFECTED)
"""hafw-roled cannot add or remove an address or a route of a group."""
NOTHING_ANNOUNCED = Kind(
    "nothing_announced",
    FAILURE,
    "segment {segment}: the BGP neighbours get no IPv{family} prefix of a group",
    "on {node}: check the routing daemon's export filters; FRR also needs "
    "`no bgp network import-check`",
    takes=Need.ROUTER,
    failover=Failover.COUNTED,
)
PREFIX_NOT_ANNOUNCED = Kind(
    "prefix_not_announced",
    FAILURE,
    "segment {segment}: no BGP neighbour gets {network}[ and {count} more]",
    "on {node}: permit {network} in the routing daemon's export filters",
    failover=Failover.COUNTED,
)
METRIC_NOT_ANNOUNCED = Kind(
    "metric_not_announced",
    WARNING,
    "segment {segment}: the BGP neighbours get {network} without hafw's metric",
    "on {node}: let the export filters pass the metric as MED, or routers may keep a dead gateway",
    failover=Failover.UNAFFECTED,
)
ANNOUNCEMENTS_SAVED = Kind(
    "announcements_saved",
    WARNING,
    "{file} has hafw's network statements, so FRR would attract traffic at boot before hafw runs",
    "delete the lines that name a route map hafw-NUMBER from that file on {node}",
    failover=Failover.UNAFFECTED,
)
STILL_RELAYING = Kind(
    "still_relaying",
    WARNING,
    "segment {segment}: routers send traffic of {group} here, although {peer} is ACTIVE",
    "check that the routers accept all prefixes from {peer}, and compare MED or the AS path",
    follows=[
        Follows(code, node="peer", segment="segment")
        for code in ("nothing_announced", "prefix_not_announced", "no_bgp_neighbour")
    ],
    failover=Failover.COUNTED,
)
HOSTS_KEEP_OLD_MAC = Kind(
    "hosts_keep_old_mac",
    WARNING,
    "segment {segment}: hosts send traffic of {group} to this gateway, although {peer} is ACTIVE",
    "make them use the VIP and accept gratuitous ARP, or they are cut off if this gateway fails",
    failover=Failover.LOSES_HOSTS | Failover.NEEDS_BACKUP,
)
"""On a segment in `own_mac`, this gateway has been relaying packets to the holder for a while."""
ROLE_COMMAND_FAILED = Kind("role_command_failed", FAILURE, "{text}", failover=Failover.UNAFFECTED)
"""An `on_role` command or a systemd target has failed."""
ROLE_COMMAND_FAILED_EARLIER = Kind("role_command_failed_earlier", NOTE, "{text}")
"""An `on_role` command failed more than ten minutes ago, and has not succeeded since."""

# ---- interfaces --------------------------------------------------------------------------------

_UNFIT_INTERFACE = [
    Follows(code, node="node", interface="interface")
    for code in ("segment_no_carrier", "segment_no_interface", "address_missing")
]
_PLACE = "[segment {segment}][link {link}]"
"""An interface serves either a segment or a link; the other field is empty."""

INTERFACE_MISSING = Kind(
    "interface_missing",
    FAILURE,
    _PLACE + ": {interface} is missing",
    "on {node}: `ip -br link`; create {interface} again, or correct or remove it in cluster.yaml",
    follows=_UNFIT_INTERFACE,
    failover=Failover.COUNTED,
)
INTERFACE_DOWN = Kind(
    "interface_down",
    FAILURE,
    _PLACE + ": {interface} is down",
    "on {node}: `ip link set {interface} up`",
    follows=_UNFIT_INTERFACE,
    failover=Failover.COUNTED,
)
INTERFACE_ADDRESS_MISSING = Kind(
    "interface_address_missing",
    FAILURE,
    _PLACE + ": {interface} does not have the address {address}",
    "on {node}: `ip addr add {address} dev {interface}`",
    follows=_UNFIT_INTERFACE,
    failover=Failover.COUNTED,
)
INTERFACE_RENAMED = Kind(
    "interface_renamed",
    FAILURE,
    "{text} has the address of the missing interface {interface}; rename it "
    "(ip link set {text} name {interface}) or correct cluster.yaml",
    failover=Failover.UNAFFECTED,
)
VLAN_NOT_SET_UP = Kind(
    "vlan_not_set_up",
    FAILURE,
    "VLAN {vlan} ({segment}) cannot be set up: {reason}",
    "on {node}: correct the system's network configuration, or vlans.{segment} in cluster.yaml",
    failover=Failover.COUNTED,
)
VLAN_NOT_CARRIED = Kind(
    "vlan_not_carried",
    FAILURE,
    "VLAN {vlan} ({segment}) carries no frames from {peer}",
    "allow VLAN {vlan}, tagged, on the switch ports of {node} and {peer}, and between them",
    follows=[
        Follows(code, node=side, segment="segment")
        for side in ("node", "peer")
        for code in ("segment_no_carrier", "segment_no_interface", "address_missing")
    ],
    failover=Failover.COUNTED,
)
DEVICE_SETUP_FAILED = Kind(
    "device_setup_failed",
    FAILURE,
    "the node's interfaces cannot be set up: {error}",
    failover=Failover.BLOCKED,
)
UNSAFE_GATE_REQUESTED = Kind(
    "unsafe_gate_requested",
    FAILURE,
    "UNSAFE: started with HAFW_UNSAFE_GATE_ALWAYS_PASS: split brain is possible",
    failover=Failover.UNAFFECTED,
)
OWN_PACKETS_NOT_GATED = Kind(
    "own_packets_not_gated",
    FAILURE,
    "a daemon bound to a VIP may send packets on a BACKUP: {reason}",
    failover=Failover.UNAFFECTED,
)
GROUP_DEVICE_UNUSABLE = Kind(
    "group_device_unusable",
    FAILURE,
    "device {device}: {reason}, so its flows end here, or would after a failover",
    "on {node}: start the program that creates the interface. If only the ACTIVE gateway can have "
    "it, as with a VPN client, set `run_on: active` for its service and `active_only: true` for "
    "the device in cluster.yaml",
    failover=Failover.BLOCKED,
)
ACTIVE_DEVICE_UNUSABLE = Kind(
    "active_device_unusable",
    FAILURE,
    "device {device}: {reason} on the ACTIVE node: check the program that sets it up",
    failover=Failover.UNAFFECTED,
)
BACKUP_DEVICE_UP = Kind(
    "backup_device_up",
    FAILURE,
    "device {device}: {reason} on a BACKUP, and may draw the ACTIVE node's traffic: take it down",
    "if a service creates the interface, set `run_on: active` for it in cluster.yaml",
    failover=Failover.UNAFFECTED,
)
GROUP_DEVICES_CLOSED = Kind(
    "group_devices_closed",
    FAILURE,
    "the devices of groups are closed: {error}",
    failover=Failover.BLOCKED,
)
FORWARDING_NOT_SET = Kind(
    "forwarding_not_set", FAILURE, "forwarding cannot be set: {error}", failover=Failover.COUNTED
)
BRIDGE_NETFILTER_REPLACED = Kind(
    "bridge_netfilter_replaced",
    NOTE,
    "br_netfilter is off for {interfaces}: hafwd has replaced the bridge-nf-call sysctls by an "
    "option of each other bridge",
)
BRIDGE_NETFILTER_ON = Kind(
    "bridge_netfilter_on",
    FAILURE,
    "br_netfilter stops the traffic of {interfaces}, and hafwd cannot switch it off: {error}",
    "on {node}: `sysctl -w net.bridge.bridge-nf-call-iptables=0 "
    "net.bridge.bridge-nf-call-ip6tables=0`",
    takes=Need.ROUTER,
    failover=Failover.BLOCKED,
)
ROUTING_RULE_BYPASSED = Kind(
    "routing_rule_bypassed",
    FAILURE,
    "the routing rule with priority {priority} ([IPv6{ipv6}|IPv4][, and {count} more]) names iif "
    "{interface}, but the packets to forward arrive on {interfaces}",
    "on {node}: `ip[ -6{ipv6}] rule show iif {interface}`; add such a rule for {interfaces} too, "
    "also in the network configuration",
    failover=Failover.BLOCKED,
)

# ---- uplinks -----------------------------------------------------------------------------------

_UPLINK = "[IPv{family} ]uplink {uplink} by {interface} (ip route show table {table})"
"""`family` is 0 for an uplink with both address families."""

UPLINK_UP = Kind("uplink_up", NOTE, _UPLINK + " is up")
UPLINK_DOWN = Kind(
    "uplink_down", NOTE, _UPLINK + " takes no new flows: {reason}", takes=Need.INTERNET
)
OWN_TRAFFIC_REROUTED = Kind(
    "own_traffic_rerouted",
    NOTE,
    "the gateway's own IPv{family} traffic leaves by {interface} while another uplink is down",
)
UPLINK_ROUTE_REFUSED = Kind("uplink_route_refused", FAILURE, "{error}", failover=Failover.BLOCKED)
"""The kernel has refused the default route of an uplink."""
UPLINKS_NOT_SET_UP = Kind(
    "uplinks_not_set_up", FAILURE, "uplinks cannot be set up: {error}", failover=Failover.BLOCKED
)
STALE_FLOWS_NOT_ENDED = Kind(
    "stale_flows_not_ended",
    WARNING,
    "flows whose address or uplink is gone cannot be ended: {error}",
    "find them with `hafwctl conntrack list`, and end them with `hafwctl conntrack delete`",
    failover=Failover.UNAFFECTED,
)

# ---- nftables ----------------------------------------------------------------------------------

CHAIN_DROPS_HEARTBEATS = Kind(
    "chain_drops_heartbeats",
    FAILURE,
    "[hears no other node: {isolated}]chain {chain} drops what the other nodes send",
    "on {node}: `nft 'insert rule {chain} meta l4proto {{ tcp, udp }} th dport {{ {ports} }} "
    "accept'`",
    inline=True,
    failover=Failover.COUNTED,
)
IPTABLES_DROPS_HEARTBEATS = Kind(
    "iptables_drops_heartbeats",
    FAILURE,
    CHAIN_DROPS_HEARTBEATS.text,
    "on {node}: `for p in udp tcp; do iptables -I INPUT -p $p -m multiport --dports {ports:,} "
    "-j ACCEPT; done`",
    inline=True,
    failover=Failover.COUNTED,
)
FOREIGN_CHAINS_MAY_DROP = Kind(
    "foreign_chains_may_drop",
    WARNING,
    "other nftables chains may drop what the policy accepts: {text}",
    "`nft list ruleset`; accept there what hafw's policy does",
    failover=Failover.UNAFFECTED,
)
FOREIGN_CHAIN = Kind("foreign_chain", NOTE, "foreign nftables chain: {text}")

# ---- policy ------------------------------------------------------------------------------------

POLICY_ON_TRIAL = Kind(
    "policy_on_trial",
    WARNING,
    "revision {generation} of the policy is on trial: undone in {left_s:.0f} s",
    "`hafwctl config confirm`, or `hafwctl config rollback`",
    failover=Failover.UNAFFECTED,
)
REVISION_ON_TRIAL = Kind(
    "revision_on_trial",
    WARNING,
    "revision {generation} of cluster.yaml and the policy is on trial: undone in {left_s:.0f} s",
    "`hafwctl config confirm`, or `hafwctl config rollback`",
    failover=Failover.UNAFFECTED,
)
REVISION_OVERRULED = Kind(
    "revision_overruled",
    WARNING,
    "revision {generation} by {text} was overruled by one that was applied without it"
    "[ ({count} more in the history)]",
    "`hafwctl config diff {generation}`; to restore it: `hafwctl config rollback {generation}`; "
    "to end this warning: `hafwctl config acknowledge {generation}`",
    failover=Failover.UNAFFECTED,
)
REVISION_CONFLICT = Kind(
    "revision_conflict",
    WARNING,
    "the changes that overruled revision {generation} made to {file} could not be merged",
    "`hafwctl config diff {generation}`, and repeat what is missing, such as a revocation; then: "
    "`hafwctl config acknowledge {generation}`",
    failover=Failover.UNAFFECTED,
)
CLUSTER_FILE_OVERRULED = Kind(
    "cluster_file_overruled",
    WARNING,
    "the node still runs the cluster.yaml of an overruled revision, and {peer} does not",
    "on {peer}: `hafwctl config apply` to drop that change, or `hafwctl config edit` to repeat it",
    failover=Failover.UNAFFECTED,
)
REVISION_NEEDS_RESTART = Kind(
    "revision_needs_restart",
    WARNING,
    "the node has stored a revision that it takes when its daemons restart",
    "if no restart is under way: `hafwctl cluster restart {node}`, or `hafwctl config rollback`",
    failover=Failover.UNAFFECTED,
)
REVISION_NOT_IN_FORCE = Kind(
    "revision_not_in_force",
    WARNING,
    "the node runs a local configuration instead of the agreed revision",
    "on a gateway with the right files: `hafwctl config diff`, then `hafwctl config apply`",
    failover=Failover.UNAFFECTED,
)
REVISION_NOT_TAKEN = Kind(
    "revision_not_taken",
    WARNING,
    "the witness cannot take the revision: {error}",
    failover=Failover.UNAFFECTED,
)
POLICY_DRIFTED = Kind(
    "policy_drifted",
    FAILURE,
    "policy: {text}",
    "`hafwctl config apply` loads the policy again",
    failover=Failover.DOUBTFUL,
)
"""The tables in the kernel differ from the policy that was loaded."""
POLICY_TAG_IGNORED = Kind(
    "policy_tag_ignored",
    FAILURE,
    "the policy in force ignores the ! in line {what}, so a rule may mean its opposite",
    "remove the mark, or use a key such as except_to or except_source; then "
    "`hafwctl config apply`",
    failover=Failover.UNAFFECTED,
)
POLICY_CHANNEL_FAILED = Kind(
    "policy_channel_failed", FAILURE, "{error}", failover=Failover.UNAFFECTED
)
"""hafwd cannot listen for the other gateways' policies and live lists."""
LIVE_LISTS_REFUSED = Kind("live_lists_refused", FAILURE, "{error}", failover=Failover.BLOCKED)
"""The kernel has refused the entries of a live list."""
CLOCKS_DIFFER = Kind(
    "clocks_differ",
    WARNING,
    "the clock of {peer} is {offset_s} s [ahead of{fast}|behind] this one, which disturbs DHCP "
    "leases, VPN handshakes and logs",
    "`timedatectl` on both gateways shows which one is not synchronized",
    failover=Failover.UNAFFECTED,
)
POLICY_GENERATION_LOST = Kind(
    "policy_generation_lost",
    FAILURE,
    "Raft knows of a newer policy than any gateway that answers",
    "start the one that has it, or: `hafwctl config apply FILE`",
    inline=True,
    failover=Failover.UNAFFECTED,
)
POLICY_NOT_STORED = Kind(
    "policy_not_stored",
    FAILURE,
    "policy and live lists cannot be saved for the next boot: {error}",
    failover=Failover.UNAFFECTED,
)
POLICY_STORE_DAMAGED = Kind(
    "policy_store_damaged",
    FAILURE,
    "{file} is damaged, and no other gateway has supplied its content",
    failover=Failover.UNAFFECTED,
)
POLICY_UNDONE = Kind("policy_undone", NOTE, "revision {generation} was undone: {reason}")
POLICY_LOCAL = Kind(
    "policy_local",
    NOTE,
    "the policy was loaded on this node only; to load it on all: `hafwctl config apply FILE`",
)
POLICY_FILE_DIFFERS = Kind(
    "policy_file_differs",
    NOTE,
    "{file} is not the policy in force[ ({error})]",
    "`hafwctl config diff`",
    inline=True,
)
TRIAL_FLOWS_REMAIN = Kind(
    "trial_flows_remain",
    WARNING,
    "connections that revision {generation} or a list refuses could not be ended[: {error}]",
    "on {node}: end them with `hafwctl conntrack delete`",
    failover=Failover.UNAFFECTED,
)
ADDRESSES_BLOCKED = Kind(
    "addresses_blocked",
    NOTE,
    "blocked addresses and networks: {count:,}; `hafwctl set list blocked`",
)

# ---- membership --------------------------------------------------------------------------------

GROUP_CANNOT_LEAVE = Kind(
    "group_cannot_leave",
    WARNING,
    "group {group} should leave this node and cannot: {reason}",
    "`hafwctl cluster groups`",
    failover=Failover.UNAFFECTED,
)
VOTER_CHANGE_WAITING = Kind(
    "voter_change_waiting",
    WARNING,
    "a change of the voters is waiting: {text}",
    "`hafwctl cluster members`",
    failover=Failover.UNAFFECTED,
)
PLACEMENT_NOT_SAVED = Kind(
    "placement_not_saved",
    FAILURE,
    "the state agreed in Raft cannot be saved for the next start: {error}",
    failover=Failover.UNAFFECTED,
)

# ---- everything else ---------------------------------------------------------------------------

CLUSTER_FILE_EDITED = Kind(
    "cluster_file_edited",
    WARNING,
    "{file} has changes that are not in use (in {what})",
    "on a gateway with the edit: `hafwctl config diff`, then `hafwctl config apply`; or undo the "
    "edit on {node}",
    failover=Failover.UNAFFECTED,
)
SERVICE_FILE_EDITED = Kind(
    "service_file_edited",
    WARNING,
    "{file} of service {service} has changes that were not applied",
    "on {node}: `hafwctl config diff`, then `hafwctl config apply`; or discard all edits with "
    "`hafwctl config show --to /etc/hafw`",
    failover=Failover.UNAFFECTED,
)
"""The other gateways lack the edit, so a failover would undo it."""
NODE_FILE_EDITED = Kind(
    "node_file_edited",
    WARNING,
    "{file} of service {service} has been edited, but an apply takes only its variants",
    "make the change in {file}.{node}, then `hafwctl config apply`; or discard all edits with "
    "`hafwctl config show --to /etc/hafw`",
    failover=Failover.UNAFFECTED,
)
CLUSTER_FILE_NOT_TAKEN = Kind(
    "cluster_file_not_taken",
    WARNING,
    "the node runs only a part of its new cluster.yaml, and waits for {what}",
    "repair that, or drain {node} and restart its hafwd",
    failover=Failover.UNAFFECTED,
)
CLUSTER_TAG_IGNORED = Kind(
    "cluster_tag_ignored",
    FAILURE,
    "the cluster.yaml in force ignores the ! in line {what}",
    "remove the mark, or put the text in quotes; then `hafwctl config apply`",
    failover=Failover.UNAFFECTED,
)
CLUSTER_FILE_INVALID = Kind(
    "cluster_file_invalid",
    WARNING,
    "{file} is missing or invalid, so the node keeps its stored revision",
    "on {node}: `hafwctl check /etc/hafw/cluster.yaml`, and correct the file",
    failover=Failover.UNAFFECTED,
)
RESTART_ABANDONED = Kind(
    "restart_abandoned",
    WARNING,
    "a rolling restart has left this gateway drained: it failed, or the gateway that led it "
    "went down",
    "`hafwctl cluster restart`, or to end only the drain: hafwctl node online {node}",
    failover=Failover.UNAFFECTED,
)
MOVES_PAUSED = Kind(
    "moves_paused",
    NOTE,
    "group {group} has moved {count} times in three minutes, and EVPN switches freeze a MAC at "
    "five; only a failover or a command is sure to move it in the next {left_s:.0f} s",
)
RESTART_RUNNING = Kind(
    "restart_running", NOTE, "{leader} leads a rolling restart, which has reached {peer}"
)
UPGRADE_RUNNING = Kind(
    "upgrade_running",
    NOTE,
    "{leader} leads an upgrade, which has reached {peer}",
    "on {leader}: `hafwctl cluster upgrade` shows its progress",
)
UPGRADE_STOPPED = Kind(
    "upgrade_stopped",
    WARNING,
    "an upgrade has stopped, and has left this gateway drained",
    "on {leader}: `hafwctl cluster upgrade` shows why, and how to go on or back",
    failover=Failover.UNAFFECTED,
)
REPAIRED = Kind(
    "repaired",
    WARNING,
    "{text} ({age_s:.0f} s ago[, {count} times so far])",
    failover=Failover.UNAFFECTED,
)
"""hafwd has undone somebody's change. `count` is 0 after the first time."""
WG_MISSING = Kind(
    "wg_missing",
    WARNING,
    "the program wg is not installed, so the WireGuard tunnels of {interfaces} are not taken "
    "over, and their peers wait 15 s or longer after a failover",
    "`apt-get install wireguard-tools`",
    failover=Failover.BLOCKED,
)
METRICS_FAILED = Kind("metrics_failed", WARNING, "metrics: {error}", failover=Failover.UNAFFECTED)
DEFAULT_METRICS_FAILED = Kind("default_metrics_failed", NOTE, METRICS_FAILED.text)
"""The metrics endpoint has failed, but cluster.yaml does not ask for metrics."""
API_FAILED = Kind("api_failed", WARNING, "HTTP API: {error}", failover=Failover.UNAFFECTED)
API_CERTIFICATE_EXPIRES = Kind(
    "api_certificate_expires",
    WARNING,
    "the HTTP API's certificate [expires within {count} d|has expired]",
    "replace /etc/hafw/{node}/api.pem, or remove it to get a new self-signed certificate",
    failover=Failover.UNAFFECTED,
)
WEBD_CRASHED = Kind(
    "webd_crashed",
    WARNING,
    "hafw-webd, which serves the metrics and the API, was down: {reason}",
    follows=[Follows("daemon_keeps_exiting", where={"daemon": "webd"}, node="node")],
    failover=Failover.UNAFFECTED,
)

# ---- the relay between gateways with routed segments -------------------------------------------

RELAY_FAILED = Kind(
    "relay_failed",
    FAILURE,
    "packets cannot be relayed to or from other gateways: {error}",
    failover=Failover.DOUBTFUL,
)
_PEER_CANNOT_ANSWER = [
    Follows("relay_failed", node="peer"),
    Follows("policy_missing", node="peer"),
    Follows("peer_unreachable", node="peer", peer="node"),
]
RELAY_BLOCKED = Kind(
    "relay_blocked",
    FAILURE,
    "the relay to {peer} passes no packets on any link",
    "let UDP port {port} pass between {node} and {peer} in both directions",
    follows=[
        *_PEER_CANNOT_ANSWER,
        Follows("other_keys", peer="peer"),
        Follows("other_keys", peer="node"),
    ],
    failover=Failover.DOUBTFUL,
)
RELAY_LINK_BLOCKED = Kind(
    "relay_link_blocked",
    WARNING,
    "the relay to {peer} passes no packets on link {link}, and uses another link",
    "let UDP port {port} pass on {link} in both directions",
    follows=[Follows("link_unreachable", node="peer", peer="node", link="link")],
    failover=Failover.COUNTED,
)
RELAY_LOSES_LARGE = Kind(
    "relay_loses_large",
    WARNING,
    "the relay to {peer} loses full-size packets on link {link}",
    "raise the MTU to {size} along the whole link, or let IPv4 fragments pass",
    failover=Failover.UNAFFECTED,
)
RELAY_DROPS = Kind(
    "relay_drops",
    WARNING,
    "the relay drops full-size packets, because the IPv6 link {link} has an MTU below {size}",
    "add an IPv4 link, or if {interface} carries no segment, raise its MTU along the whole link",
    failover=Failover.UNAFFECTED,
)
RELAY_FRAGMENTS = Kind(
    "relay_fragments",
    NOTE,
    "the relay fragments full-size packets, because link {link} ({interface}) has an MTU below "
    "{size}",
)

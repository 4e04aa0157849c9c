"""The conditions that status finds by comparing several nodes. No peer may report one."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind, Subject

SPLIT_BRAIN = Kind(
    "split_brain",
    FAILURE,
    "SPLIT BRAIN: {peers: and } are ACTIVE, with open gates",
    "on {peer}: `systemctl stop hafwd`",
    subject=Subject.GROUP,
    failover=Failover.UNPREDICTABLE,
)
HOLDER_DISPUTED = Kind(
    "holder_disputed",
    FAILURE,
    "nodes disagree about the holder: {text}",
    subject=Subject.GROUP,
    extra=["peers"],
    follows=[Follows("other_keys", where={"daemon": "leased"}, peer="peers")],
    failover=Failover.COUNTED,
)
"""`peers` has each node without which the others would agree."""

# ---- reports -----------------------------------------------------------------------------------

REPORTS_MISSING = Kind(
    "reports_missing",
    FAILURE,
    "it has not reported for {age_s:.0f} s: its hafwd or hafw-raftd is not working, or packets "
    "are dropped on the links",
    "on {node}: `hafwctl status`",
    follows=[Follows("sync_links_cut", peer="node")],
    failover=Failover.COUNTED,  # Reports use only the sync links.
)
NO_REPORTS_ARRIVE = Kind(
    "no_reports_arrive",
    FAILURE,
    "it receives heartbeats, but no reports from any peer",
    "on {node}: `nft list ruleset`; check that the links work and that Raft's port is open",
    follows=[Follows("sync_links_cut", node="node"), Follows("other_keys", peer="node")],
    failover=Failover.COUNTED,
)
MORE_PROBLEMS = Kind(
    "more_problems",
    FAILURE,
    "{count} more problem[s{several}]",
    "on {node}: `hafwctl status`",
    failover=Failover.COUNTED,
)

# ---- summaries of several `link_unreachable`, in the text output -------------------------------

_CHECK_CABLE = "`ip -br link`; then check the cable, the switch port and the routes"

NODE_LINK_CUT = Kind(
    "node_link_cut",
    FAILURE,
    "not reachable from {peers} on link {link}",
    "on {node}: " + _CHECK_CABLE,
    failover=Failover.COUNTED,
)
LINK_CUT = Kind(
    "link_cut",
    FAILURE,
    "link {link} is cut between [{several}several nodes: {peers}|{peers: and }]",
    "on these nodes: " + _CHECK_CABLE,
    failover=Failover.COUNTED,
)

# ---- what should be equal on all gateways ------------------------------------------------------

_MAY_DIFFER = ", or name it in cluster.yaml (may_differ)"
_ADD_ROUTE = "[`{command}`|add {route}]" + _MAY_DIFFER
_APPLY = "on {other} or {peer}, where policy.yaml is right: `hafwctl config apply`"

CLUSTER_FILE_DIFFERS = Kind(
    "cluster_file_differs",
    WARNING,
    "{peer} runs with a different cluster.yaml than {other}",
    "on a gateway with the right one: `hafwctl config apply`",
    failover=Failover.UNAFFECTED,
)
POLICIES_DIFFER = Kind(
    "policies_differ",
    WARNING,
    "the nodes have different policies loaded: {text}",
    f"if this lasts, {_APPLY}",
    subject=Subject.CLUSTER,
    failover=Failover.UNAFFECTED,
)
POLICY_DIFFERS = Kind(
    "policy_differs",
    WARNING,
    "{peer} has a different policy in force ({digest}) than {other} ({other_digest})",
    _APPLY,
    failover=Failover.UNAFFECTED,
)
ROUTES_DIFFER = Kind(
    "routes_differ",
    WARNING,
    "{peer} has other routes than {other} ({count} and {other_count})",
    "compare `ip route` and `ip -6 route` on both" + _MAY_DIFFER,
    failover=Failover.COUNTED,
)
ROUTES_LACKING = Kind(
    "routes_lacking",
    WARNING,
    "{peer} lacks {what}, which {other} has[, and has {text}]",
    "on {peer}: " + _ADD_ROUTE,
    follows=[Follows("group_device_unusable", node="peer")],
    failover=Failover.BLOCKED,
)
ROUTES_EXTRA = Kind(
    "routes_extra",
    WARNING,
    "{peer} has {what}, which {other} lacks",
    "on {other}: " + _ADD_ROUTE,
    failover=Failover.UNAFFECTED,
)
SYSCTLS_DIFFER = Kind(
    "sysctls_differ",
    WARNING,
    "on {peer} {what}[ and {count} more differ]; on {other} {text}",
    "on {peer}: `sysctl -w {sysctl}={size}`, and in /etc/sysctl.d",
    failover=Failover.UNAFFECTED,
)
MTUS_DIFFER = Kind(
    "mtus_differ",
    WARNING,
    "{peer} has a different MTU than {other} on {what}[ and {count} more]: large packets "
    "may be lost between them, or after a failover",
    "set the same MTU on {peer} and {other}, with `ip link set INTERFACE mtu N` and in the "
    "network configuration",
    failover=Failover.UNAFFECTED,
)
SHAPERS_DIFFER = Kind(
    "shapers_differ",
    WARNING,
    "on {segment}, {peer} has {what}, but {other} has {text}",
    "compare `tc qdisc` on both; to keep them equal, give the rates in cluster.yaml (shaping)",
    failover=Failover.BLOCKED,
)
"""Somebody has set up a queueing discipline by hand, and not alike on all gateways."""
WIREGUARD_DIFFERS = Kind(
    "wireguard_differs",
    WARNING,
    "the WireGuard tunnel {device} differs between {peer} and {other} in its {what}",
    "compare `wg show` on both; to keep them equal, list the tunnel's file in cluster.yaml "
    "(services)",
    extra=["group"],
    follows=[Follows("service_failed", node="node")],
    failover=Failover.BLOCKED,
)
UNLISTED_FILES_DIFFER = Kind(
    "unlisted_files_differ",
    WARNING,
    "service {service} reads files that differ between {peer} and {other}: {what}"
    "[ and {count} more]",
    "make them equal, or list them in cluster.yaml (services, or may_differ); move the names of "
    "/etc/hosts to a listed file",
    extra=["groups"],
    failover=Failover.BLOCKED,
)
PORTS_NOT_LISTENING = Kind(
    "ports_not_listening",
    WARNING,
    "{peer} does not listen on {what}[ and {count} more], but {other} does",
    "on {other}: `ss -tulpn`; start that program on {peer}, or name the port in cluster.yaml "
    "(may_differ)",
    follows=[Follows("service_failed", node="node")],
    failover=Failover.BLOCKED,
)
TIME_ZONES_DIFFER = Kind(
    "time_zones_differ",
    WARNING,
    "{peer} has a different time zone ({what}) than {other} ({text})",
    "set the same zone with `timedatectl set-timezone ZONE`, then run `systemctl reload hafwd`",
    failover=Failover.COUNTED,
)
SAME_MAC = Kind(
    "same_mac",
    WARNING,
    "{peer} has the same MAC address on {link} as {other}, {address}: packets for one reach the "
    "other",
    "on {peer}: rm /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup; reboot",
    failover=Failover.COUNTED,
)
RELEASES_DIFFER = Kind(
    "releases_differ",
    NOTE,
    "the nodes run different releases of hafw: {text}",
    subject=Subject.CLUSTER,
)
OUTAGE = Kind(
    "outage", FAILURE, "OUTAGE: {text}", subject=Subject.CLUSTER, failover=Failover.UNAFFECTED
)
"""The verdict, as a notification. In `status`, it is the first line instead."""

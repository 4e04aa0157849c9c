"""The conditions of hafwd's own components."""

from __future__ import annotations

from hafw.conditions.model import Follows, Kind, Severity

FAILURE, WARNING, NOTE = Severity.FAILURE, Severity.WARNING, Severity.NOTE

# ---- child processes ---------------------------------------------------------------------------

_WITHOUT_POLICY = Follows("policy_missing", node="node")

CHILD_NOT_ANSWERING = Kind(
    "child_not_answering",
    FAILURE,
    "hafw-{daemon} (pid {pid}) has not answered for {age_s:.0f} s; it is not killed: find out why "
    "it hangs",
    follows=[
        Follows("daemon_silent", node="node", daemon="daemon"),
        Follows("daemon_stopped", node="node", daemon="daemon"),
    ],
)
CHILD_EXITED = Kind(
    "child_exited",
    FAILURE,
    "hafw-{daemon} is down: {reason}",
    follows=[Follows("daemon_down", node="node", daemon="daemon")],
)
CHILD_NOT_STARTED = Kind(
    "child_not_started",
    FAILURE,
    "hafw-{daemon} is not started: {reason}",
    follows=[_WITHOUT_POLICY],
)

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
)
INTERFACE_DOWN = Kind(
    "interface_down",
    FAILURE,
    _PLACE + ": {interface} is down",
    "on {node}: `ip link set {interface} up`",
    follows=_UNFIT_INTERFACE,
)
INTERFACE_ADDRESS_MISSING = Kind(
    "interface_address_missing",
    FAILURE,
    _PLACE + ": {interface} does not have the address {address}",
    "on {node}: `ip addr add {address} dev {interface}`",
    follows=_UNFIT_INTERFACE,
)

# ---- nftables ----------------------------------------------------------------------------------

CHAIN_DROPS_HEARTBEATS = Kind(
    "chain_drops_heartbeats",
    FAILURE,
    "[hears no other node: {isolated}]chain {chain} drops what the other nodes send",
    "on {node}: `nft 'insert rule {chain} meta l4proto {{ tcp, udp }} th dport {{ {ports} }} "
    "accept'`",
    inline=True,
)
IPTABLES_DROPS_HEARTBEATS = Kind(
    "iptables_drops_heartbeats",
    FAILURE,
    CHAIN_DROPS_HEARTBEATS.text,
    "on {node}: `for p in udp tcp; do iptables -I INPUT -p $p -m multiport --dports {ports:,} "
    "-j ACCEPT; done`",
    inline=True,
)
FOREIGN_CHAINS_MAY_DROP = Kind(
    "foreign_chains_may_drop",
    WARNING,
    "other nftables chains may drop what the policy accepts: {text}",
    "`nft list ruleset`; accept there what hafw's policy does",
)

# ---- policy ------------------------------------------------------------------------------------

POLICY_ON_TRIAL = Kind(
    "policy_on_trial",
    WARNING,
    "generation {generation} of the policy is on trial: undone in {left_s:.0f} s",
    "`hafwctl policy confirm`, or `hafwctl policy rollback`",
)

# ---- membership --------------------------------------------------------------------------------

GROUP_CANNOT_LEAVE = Kind(
    "group_cannot_leave",
    WARNING,
    "group {group} should leave this node and cannot: {reason}",
    "`hafwctl cluster groups`",
)
VOTER_CHANGE_WAITING = Kind(
    "voter_change_waiting", WARNING, "the voters: {text}", "`hafwctl cluster voters`"
)

# ---- everything else ---------------------------------------------------------------------------

REPAIRED = Kind("repaired", WARNING, "{text} ({age_s:.0f} s ago[, {count} times by now])")
"""hafwd has undone somebody's change. `count` is 0 after the first time."""
WG_MISSING = Kind(
    "wg_missing",
    WARNING,
    "the program wg is not installed, so the WireGuard tunnels of {interface} are not taken over, "
    "and their peers wait 15 s or longer after a failover",
    "`apt-get install wireguard-tools`",
)
METRICS_FAILED = Kind("metrics_failed", WARNING, "metrics: {error}")

"""The conditions that status derives from the facts of one node: daemons, gates, peers, policy."""

from __future__ import annotations

from hafw.base.conditions.model import (
    FAILURE,
    NOTE,
    WARNING,
    Failover,
    Follows,
    Kind,
    Need,
    Subject,
)

_HAFWD_DOWN = Follows("hafwd_down", node="node")
_BY_LEASED = {"daemon": "leased"}

# ---- groups ------------------------------------------------------------------------------------

_START_VOTERS = (
    "make sure that the other gateways are switched off, and on the last one: "
    "`hafwctl node run-alone`. Or regain a majority of the {voters} voters: start {peers: and }; "
    "if they run, check the links and the packet filter of {observer}"
)

NO_ACTIVE_NODE = Kind(
    "no_active_node",
    FAILURE,
    "no node is ACTIVE, so its VIPs do not answer",
    f"[{_START_VOTERS}|if this lasts, end any maintenance with `hafwctl node online GATEWAY`, "
    "or fix the other problems. As a last resort, on a gateway: "
    "`hafwctl group force-active GROUP GATEWAY`]",
    subject=Subject.GROUP,
    takes=Need.ROUTER,
    failover=Failover.UNPREDICTABLE,
)
NO_MAJORITY = Kind(
    "no_majority",
    FAILURE,
    "not known who is ACTIVE: {peer} cannot reach a majority of the voters, and is not forwarding",
    "[{observer} may only be cut off: if another gateway forwards, leave that running, and check "
    "the links and the packet filter of {observer}. Otherwise regain a majority of the {voters} "
    "voters: start {peers: and }. If that is impossible, make sure that the other gateways are "
    "switched off, and on the last one: `hafwctl node run-alone`]",
    follows=[Follows("cut_off", node="peer")],
    subject=Subject.GROUP,
    failover=Failover.UNPREDICTABLE,
)
HOLDER_UNKNOWN = Kind(
    "holder_unknown",
    FAILURE,
    "not known who is ACTIVE: hafw-leased on {peer} does not answer",
    "on another node: `hafwctl status`",
    subject=Subject.GROUP,
    failover=Failover.UNPREDICTABLE,
)
GATES_UNKNOWN = Kind(
    "gates_unknown",
    FAILURE,
    "not known who is ACTIVE: the gates cannot be read, and hafw-leased does not answer",
    subject=Subject.GROUP,
    failover=Failover.UNPREDICTABLE,
)
ACTIVE_GATE_CLOSED = Kind(
    "active_gate_closed",
    FAILURE,
    "hafw-leased on {peer} reports ACTIVE, but its gate is {text}",
    subject=Subject.GROUP,
    takes=Need.ROUTER,
    failover=Failover.UNPREDICTABLE,
)
BACKUP_GATE_OPEN = Kind(
    "backup_gate_open",
    FAILURE,
    "the gate of {peer} is open, but its hafw-leased does not [{answers}report ACTIVE|answer]",
    subject=Subject.GROUP,
    failover=Failover.UNAFFECTED,
)
NO_INTERNET = Kind(
    "no_internet",
    FAILURE,
    "hosts have no Internet[ over IPv{family}]: {reason}",
    "check the modem, its cables and the line",
    failover=Failover.UNAFFECTED,
)
"""No line is up, and no other problem or warning says so. `family` is 0 unless the other works."""

# ---- daemons -----------------------------------------------------------------------------------

RESTART_HAFWD = "on {node}: `systemctl restart hafwd`; for its log: journalctl -u hafwd"

HAFWD_DOWN = Kind(
    "hafwd_down", FAILURE, "hafwd is down[: {reason}]", RESTART_HAFWD, failover=Failover.COUNTED
)
HAFWD_SILENT = Kind(
    "hafwd_silent",
    FAILURE,
    "hafwd is silent[: {reason}]",
    RESTART_HAFWD,
    failover=Failover.COUNTED,
)
DAEMON_DOWN = Kind(
    "daemon_down",
    FAILURE,
    "hafw-{daemon} is down[: {reason}]",
    follows=[_HAFWD_DOWN, Follows("policy_missing", only=_BY_LEASED, node="node")],
    failover=Failover.COUNTED,
)
DAEMON_SILENT = Kind(
    "daemon_silent", FAILURE, "hafw-{daemon} is silent[: {reason}]", failover=Failover.COUNTED
)
DAEMON_STOPPED = Kind(
    "daemon_stopped",
    FAILURE,
    "{program} is silent: the process is stopped (SIGSTOP or a debugger)",
    "on {node}: `kill -CONT {pid}`",
    extra=["daemon"],
    failover=Failover.COUNTED,
)
DAEMON_NOT_READY = Kind(
    "daemon_not_ready",
    FAILURE,
    "{program} is {state}[: {reason}]",
    extra=["daemon"],
    failover=Failover.COUNTED,
)
NODE_UNKNOWN = Kind(
    "node_unknown",
    FAILURE,
    "nothing is known about this node: {reason}",
    failover=Failover.COUNTED,
)

# ---- gates and virtual MAC interfaces ----------------------------------------------------------

GATE_UNREADABLE = Kind(
    "gate_unreadable",
    FAILURE,
    "the gate cannot be read: {error}",
    follows=[_HAFWD_DOWN],
    failover=Failover.UNAFFECTED,
)
GATE_ALWAYS_PASSES = Kind(
    "gate_always_passes",
    FAILURE,
    "UNSAFE: this gate always passes (a drill's variant): split brain is possible",
    failover=Failover.UNAFFECTED,
)
DEVICE_MISSING = Kind(
    "device_missing",
    FAILURE,
    "virtual MAC interface {interface} is missing",
    follows=[_HAFWD_DOWN, Follows("vmac_missing", node="node", interface="interface")],
    failover=Failover.COUNTED,
)
DEVICE_DOWN = Kind(
    "device_down",
    FAILURE,
    "virtual MAC interface {interface} is down",
    follows=[Follows("vmac_down", node="node", interface="interface")],
    failover=Failover.COUNTED,
)
DEVICE_UP_UNGATED = Kind(
    "device_up_ungated",
    FAILURE,
    "virtual MAC interface {interface} is up WITHOUT the gate: it counts as open",
    failover=Failover.COUNTED,
)
DEVICE_UNGATED = Kind(
    "device_ungated",
    FAILURE,
    "virtual MAC interface {interface} has no gate",
    failover=Failover.COUNTED,
)

SEGMENT_OPTIONAL = Kind(
    "segment_optional", NOTE, "segment {segment} is optional: its faults move no group"
)

# ---- peers and voters --------------------------------------------------------------------------

PEER_UNREACHABLE = Kind(
    "peer_unreachable",
    FAILURE,
    "{peer} is unreachable: no heartbeat on any link",
    "check the power and the cables of {peer}; if it runs, there: `journalctl -u hafwd`",
    follows=[
        Follows("cut_off", node="node"),
        Follows("cut_off", node="peer"),
        Follows("policy_missing", node="peer"),
        Follows("chain_drops_heartbeats", node="node"),
        Follows("iptables_drops_heartbeats", node="node"),
        Follows("other_keys", where=_BY_LEASED, peer="node"),
        Follows("other_keys", where=_BY_LEASED, peer="peer"),
        Follows("keys_differ", where=_BY_LEASED, peer="node", other="peer"),
        Follows("keys_differ", where=_BY_LEASED, peer="peer", other="node"),
    ],
    failover=Failover.COUNTED,
)
LINK_UNREACHABLE = Kind(
    "link_unreachable",
    FAILURE,
    "no heartbeat from {peer} on link {link}",
    follows=[
        rule
        for side in ("node", "peer")
        for rule in (
            Follows("port_misplaced", peer=side, segment="link"),
            Follows("port_misplaced", peer=side, other="link"),
            Follows("ports_crossed", node=side, segment="link"),
            Follows("ports_crossed", node=side, other="link"),
            Follows("segment_dead", node=side, segment="link"),
            Follows("segment_no_carrier", node=side, segment="link"),
            Follows("segment_no_interface", node=side, segment="link"),
            Follows("self_test_port", node=side, segment="link"),
            Follows("vlan_not_carried", node=side, segment="link"),
            # Heartbeats go over IPv4.
            Follows("address_missing", where={"family": 4}, node=side, segment="link"),
            Follows("interface_missing", node=side, segment="link"),
            Follows("interface_missing", node=side, link="link"),
        )
    ],
    failover=Failover.COUNTED,
)
OPTIONAL_LINK_UNREACHABLE = Kind(
    "optional_link_unreachable",
    WARNING,
    "no heartbeat from {peer} on segment {segment}; no group moves, because {segment} is optional",
    "check the cables and switch ports of {segment} on {node} and {peer}",
    follows=[Follows("optional_segment_fault", node="peer", segment="segment")],
    failover=Failover.COUNTED,
)
LINK_FLAPPING = Kind(
    "link_flapping",
    WARNING,
    "link[s{several}] {links: and } flapped {count} times in the last 5 minutes",
    "check cable, switch port and driver at both ends: `ip -s link; dmesg`",
    failover=Failover.UNAFFECTED,
)
VOTE_PENDING = Kind("vote_pending", WARNING, "may not vote yet", failover=Failover.COUNTED)
CANNOT_VOTE = Kind(
    "cannot_vote",
    FAILURE,
    "[this node does not vote: set {voter_set} is {peers}|cannot vote]",
    "`hafwctl cluster members`; if the machine is new, finish `hafwctl node replace {node}`",
    failover=Failover.COUNTED,
)

# ---- replication -------------------------------------------------------------------------------

NOT_SYNCED = Kind(
    "not_synced",
    FAILURE,
    "not synced for group {group}: [{reason}|no reason given]",
    follows=[
        Follows("other_keys", where=_BY_LEASED, peer="node"),
        Follows("cut_off", node="node"),
    ],
    failover=Failover.COUNTED,
)
STALE_ENTRIES = Kind(
    "stale_entries",
    WARNING,
    "{count} stale entries in group {group}",
    failover=Failover.UNAFFECTED,
)

# ---- policy ------------------------------------------------------------------------------------

_APPLY = "[fix the file, then: `hafwctl config apply {file}`]"

POLICY_MISSING = Kind(
    "policy_missing",
    FAILURE,
    "no policy is in force[: {error}]",
    _APPLY,
    follows=[_HAFWD_DOWN],
    failover=Failover.COUNTED,
)
POLICY_KEPT = Kind(
    "policy_kept",
    FAILURE,
    "the new policy failed, [revision {generation}|what was loaded from {file}] is kept"
    "[: {error}]",
    _APPLY,
    failover=Failover.COUNTED,
)
POLICY_GONE = Kind(
    "policy_gone",
    FAILURE,
    "the policy's tables are gone from the kernel[: {error}]",
    follows=[_HAFWD_DOWN],
    failover=Failover.COUNTED,
)
POLICY_LOADING = Kind(
    "policy_loading",
    WARNING,
    "the policy is being loaded[: {error}]",
    failover=Failover.UNAFFECTED,
)

"""Explanations for statements that have no equivalent in cluster.yaml. Pure.

Each explanation is a pair: why the statement is left out, and what hafw offers instead.
"""

from __future__ import annotations

import re

from hafw.tools.migrate.keepalived.blocks import Statement
from hafw.tools.migrate.keepalived.sources import LeftOutStatement

_ROUTES = (
    "it would move with the VIP",
    "the system's own routes and rules, the same on both gateways",
)
_STATIC = (
    "keepalived sets these when it starts, and hafw does not",
    "the system's network files, on both gateways",
)
_REVIEW_SCRIPT = "a script may depend on keepalived's user, arguments and devices: review it first"
_SCRIPTS = (
    _REVIEW_SCRIPT,
    "groups.NAME.on_role: [{run: SCRIPT}], where $HAFW_ROLE is ACTIVE or BACKUP; for a service "
    "groups.NAME.systemd_target",
)
_NO_SUCH_STATE = (
    "hafw has no such state: a gateway that fails or stops runs the commands for BACKUP",
    "groups.NAME.on_role: [{run: SCRIPT, when: backup}], if those do not cover it",
)
_CHECKS = ("hafw tracks no files, processes or BFD sessions", "a `command` in `checks`")
_ANNOUNCED = ("hafw announces the virtual MAC automatically", "lease.announce_interval_s")
_CARRIER = (
    "hafw always reacts at once to the link state of a group's segments",
    "for a flapping link: `damping` in cluster.yaml",
)
_BALANCED = (
    "hafw has no IPVS and does not check servers",
    "`nat.dnat` in policy.yaml, with several targets and `weights`",
)
_MONITORED = ("hafw has no SNMP and no D-Bus", "`metrics` in cluster.yaml, or `hafwctl status`")
_TO_VIPS = ("a VIP answers what policy.yaml accepts", "rules to `self`")
_NAMESPACE = (
    "hafw uses the devices of the network namespace that hafwd runs in",
    "start hafwd in that namespace",
)
_MAIL = (
    "mail settings are not converted",
    "`notify` in cluster.yaml, with the mail command from "
    "/usr/share/doc/hafw/operating/notifications.md",
)
_PROCESS = ("it only concerns keepalived's own processes", "")
_VRRP = ("hafw does not speak VRRP", "")
_UNKNOWN = ("unknown keyword", "check whether you need it")
_REPLICATION_SCRIPTS = (
    "hafw replicates without scripts; if you have edited conntrackd's, see groups.NAME.on_role",
    "",
)
_CONNTRACKD_COMMAND = re.compile(
    r"(?:(?:\S*/)?(?:ba|da)?sh )?(?:[\w./-]*/)?"
    r"(?:primary-backup\.sh(?: (?:primary|backup|fault))?|conntrackd(?: -[a-zA-Z]| -C [\w./-]+)+)"
    r"(?: \w[\w-]*){0,2}"
)
"""Matches a single call of conntrackd or its sample script, optionally with a user and a group."""
_PROCESS_SETTINGS = re.compile(
    r"(?:\w+_)?(?:process_names?|rt_priority|rlimit_rt+ime|no_swap|cpu_affinity)|bfd_priority"
    r"|script_user|(?:max|min)_auto_priority\w*|use_pid_dir|instance|umask"
    r"|reload_\w+|include_check|config_save_dir|tmp_config_directory|data_use_instance"
    r"|child_wait_time|random_seed|json_version|process_monitor_rcv_bufs\w*"
)

_KEEPALIVED = {
    "advert_int": ("hafw tunes its own timers", ""),
    "authentication": ("hafw signs with its own keys", "`hafwctl key init`"),
    "auth_type": ("hafw signs with its own keys", "`hafwctl key init`"),
    "auth_pass": ("hafw signs with its own keys", "`hafwctl key init`"),
    "enable_script_security": (
        "hafw does not check who can change a script",
        "let only root change each script that runs as root, and its directories",
    ),
    "net_namespace": _NAMESPACE,
    "vrrp_strict": _TO_VIPS,
    "vrrp_iptables": _TO_VIPS,
    "vrrp_ipsets": _TO_VIPS,
    "nftables": _TO_VIPS,
    "enable_traps": _MONITORED,
    "enable_dbus": _MONITORED,
    "vrrp_startup_delay": ("hafw has no such delay", "order hafwd.service after what it needs"),
    "dont_track_primary": _CARRIER,
    "track_src_ip": _CARRIER,
    "linkbeat_use_polling": _CARRIER,
    "linkbeat_interfaces": _CARRIER,
    "interface_up_down_delays": _CARRIER,
    "track_file": _CHECKS,
    "track_process": _CHECKS,
    "track_bfd": _CHECKS,
    "vrrp_track_file": _CHECKS,
    "vrrp_track_process": _CHECKS,
    "bfd_instance": _CHECKS,
    "notify_fault": _NO_SUCH_STATE,
    "notify_stop": _NO_SUCH_STATE,
    "virtual_rules": _ROUTES,
    "static_routes": ("they are not converted", "the top-level key `routes` of cluster.yaml"),
    "static_rules": _STATIC,
    "static_ipaddress": _STATIC,
    "track_group": ("no group moves because a static address or route is deleted", ""),
    "virtual_server": _BALANCED,
    "virtual_server_group": _BALANCED,
    "real_server": _BALANCED,
    "SSL": _BALANCED,
    "notification_email": _MAIL,
    "notification_email_from": _MAIL,
    "no_email_faults": _MAIL,
    "promote_secondaries": ("VIPs are on a separate interface", ""),
    "use_ipvlan": (
        "VIPs have the virtual MAC, not the device's own",
        "list the segment in the group's `own_mac`",
    ),
    "accept": _TO_VIPS,
    "no_accept": _TO_VIPS,
    "strict_mode": _TO_VIPS,
    "version": _VRRP,
    "native_ipv6": _VRRP,
    "down_timer_adverts": ("hafw tunes its own timers", ""),
    "include": ("keepalived ignores an include after a condition", ""),
}
_KEEPALIVED_PREFIXES = (
    ("notify", _SCRIPTS),
    ("vrrp_notify_", _SCRIPTS),
    ("startup_script", _SCRIPTS),
    ("shutdown_script", _SCRIPTS),
    ("garp_", _ANNOUNCED),
    ("vrrp_garp_", _ANNOUNCED),
    ("vrrp_gna_", _ANNOUNCED),
    ("smtp_", _MAIL),
    ("enable_snmp", _MONITORED),
    ("snmp_", _MONITORED),
    ("dbus_", _MONITORED),
    ("lvs_", _BALANCED),
    ("checker_", _BALANCED),
    ("vrrp_", _VRRP),
    ("unicast_", _VRRP),
    ("mcast_", _VRRP),
    ("vmac_", _VRRP),
    ("lower_prio_", _VRRP),
    ("higher_prio_", _VRRP),
    ("skip_check_", _VRRP),
    ("check_unicast_", _VRRP),
    ("old_unicast_", _VRRP),
)

_NAMED = frozenset(("vrrp_script", "virtual_server", "virtual_server_group", "bfd_instance"))
"""Keywords that are reported together with the name that follows them."""

_AUTOMATIC = ("hafw does this automatically", "")
_CONNTRACKD = {
    "Mode": ("hafw has only one replication mode", "the keys of `sync` in cluster.yaml"),
    "ExpectationSync": ("hafw replicates expectations of its helpers", "`helpers` in policy.yaml"),
    "TCPWindowTracking": _AUTOMATIC,
    "General": ("it only concerns conntrackd itself", ""),
    "Stats": ("no connections are logged unless you ask for it", "`accounting` in cluster.yaml"),
    "Helper": (
        "conntrackd's own helpers, such as rpc, tns, dhcpv6 and ssdp, are lost",
        "for kernel helpers: `helpers` in policy.yaml; otherwise rules for the extra ports",
    ),
    "Filter": (
        "rules decide what is replicated; a node's own connections never are",
        "`sync: never` in a rule of policy.yaml",
    ),
}


def is_conntrackd_command(text: str) -> bool:
    """Return True if a notify script only calls conntrackd, which hafw replaces."""
    return _CONNTRACKD_COMMAND.fullmatch(text) is not None


def explain_keepalived_statement(
    statement: Statement, *, is_global: bool = False
) -> LeftOutStatement:
    """Return the report entry for a keepalived statement that has no key in cluster.yaml."""
    keyword = statement.keyword
    rest = " ".join(statement.words[1:])
    found = _KEEPALIVED.get(keyword) or next(
        (words for start, words in _KEEPALIVED_PREFIXES if keyword.startswith(start)), None
    )
    if found in (_SCRIPTS, _NO_SUCH_STATE) and is_conntrackd_command(rest):
        found = _REPLICATION_SCRIPTS
    if not re.fullmatch(r"[A-Za-z][\w-]{0,40}", keyword):
        keyword = "a line without keyword"
    what = f"{keyword} {rest[:60]}" if keyword in _NAMED else keyword
    unknown = _PROCESS if _PROCESS_SETTINGS.fullmatch(keyword) else _UNKNOWN
    if is_global and unknown is _UNKNOWN:
        unknown = ("this global setting has no counterpart in hafw", _UNKNOWN[1])
    return LeftOutStatement(statement.file, statement.line, what, *(found or unknown))


def explain_tracked_device(line: Statement, *, is_watched: bool) -> LeftOutStatement:
    """Return the report entry for one line of `track_interface`.

    `is_watched` says whether the device is a segment of the group.
    """
    device = line.keyword[:40]
    if not is_watched:
        why = f"{device} is not a segment of the group, so the group does not move when it fails"
        instead = f"`checks` with `interface: {{device: {device}}}`"
    elif "weight" in line.words:
        why = (
            f"its weight is not converted: {device} is a segment, and its failure moves the group"
        )
        instead = ""
    else:
        why = "hafw monitors the interfaces of a group's segments automatically"
        instead = ""
    return LeftOutStatement(line.file, line.line, "track_interface", why, instead)


def explain_conntrackd_statement(statement: Statement) -> LeftOutStatement:
    """Return the report entry for a conntrackd statement that has no key in cluster.yaml."""
    keyword = statement.keyword
    words = _CONNTRACKD.get(keyword, _UNKNOWN)
    what = keyword if re.fullmatch(r"[A-Za-z]\w{0,40}", keyword) else "a line without keyword"
    return LeftOutStatement(statement.file, statement.line, what, *words)

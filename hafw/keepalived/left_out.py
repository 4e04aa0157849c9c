"""What of the old files is not in cluster.yaml, why, and what hafw has instead. Pure."""

from __future__ import annotations

import re

from hafw.keepalived.blocks import Statement
from hafw.keepalived.sources import LeftOut

_ROUTES = (
    "it would move with the VIP",
    "the system's own routes and rules, the same on both gateways",
)
_BY_HAND = "a script may count on keepalived's user, arguments and devices: read it first"
_SCRIPTS = (
    _BY_HAND,
    "groups.NAME.on_role: [{run: SCRIPT}], where $HAFW_ROLE is ACTIVE or BACKUP; for a service "
    "groups.NAME.systemd_target",
)
_ON_ACTIVE = (
    _BY_HAND,
    "groups.NAME.on_role: [{run: SCRIPT, when: active}]; for a service groups.NAME.systemd_target",
)
_ON_BACKUP = (_BY_HAND, "groups.NAME.on_role: [{run: SCRIPT, when: backup}]")
_CHECKS = (
    "no script decides who is ACTIVE",
    "a ping: groups.NAME.upstream; else a timer that calls `hafwctl node drain` and `online`",
)
_ANNOUNCED = ("hafw announces the virtual MAC by itself", "lease.announce_interval_s")
_CARRIER = ("hafw watches its devices by itself", "")
_BALANCED = ("hafw does not balance servers (IPVS)", "")
_MAIL = ("hafw sends no mail", "`hafwctl status --json` for your monitoring")
_PROCESS = ("it is about keepalived's own processes", "")
_VRRP = ("hafw does not speak VRRP", "")
_NOT_KNOWN = ("the word is not known here", "look whether you need what it does")
_REPLICATION_SCRIPTS = ("hafw replicates without scripts", "")
_STAYS = (
    "a group stays where it is until that node fails",
    "to have it go back: `hafwctl group preempt`",
)

_KEEPALIVED = {
    "advert_int": ("hafw has its own timers", "lease.heartbeat_ms and lease.lease_ms"),
    "authentication": ("hafw signs with its own keys", "`hafwctl key init`"),
    "auth_type": ("hafw signs with its own keys", "`hafwctl key init`"),
    "auth_pass": ("hafw signs with its own keys", "`hafwctl key init`"),
    "nopreempt": ("that is so by itself", ""),
    "preempt": _STAYS,
    "preempt_delay": _STAYS,
    "track_interface": _CARRIER,
    "dont_track_primary": _CARRIER,
    "track_src_ip": _CARRIER,
    "linkbeat_use_polling": _CARRIER,
    "linkbeat_interfaces": _CARRIER,
    "interface_up_down_delays": _CARRIER,
    "track_script": _CHECKS,
    "track_file": _CHECKS,
    "track_process": _CHECKS,
    "track_bfd": _CHECKS,
    "vrrp_script": _CHECKS,
    "vrrp_track_file": _CHECKS,
    "vrrp_track_process": _CHECKS,
    "bfd_instance": _CHECKS,
    "global_tracking": _CHECKS,
    "sync_group_tracking_weight": _CHECKS,
    "notify_master": _ON_ACTIVE,
    "notify_backup": _ON_BACKUP,
    "notify_fault": _ON_BACKUP,
    "notify_stop": _ON_BACKUP,
    "virtual_routes": (
        "most need not move, for a BACKUP has the VIPs too",
        "the system's own routes on both gateways; for the ACTIVE node alone "
        "groups.NAME.routes: [{to: NETWORK, via: ROUTER, device: SEGMENT}]",
    ),
    "virtual_rules": _ROUTES,
    "static_routes": _ROUTES,
    "static_rules": _ROUTES,
    "static_ipaddress": ("addresses that do not move are the system's", "its network files"),
    "track_group": _ROUTES,
    "virtual_server": _BALANCED,
    "virtual_server_group": _BALANCED,
    "real_server": _BALANCED,
    "SSL": _BALANCED,
    "notification_email": _MAIL,
    "notification_email_from": _MAIL,
    "no_email_faults": _MAIL,
    "promote_secondaries": ("VIPs are on a device of their own", ""),
    "use_ipvlan": ("VIPs are on a device with the virtual MAC", ""),
    "accept": ("a VIP answers what policy.yaml accepts", "rules to `self`"),
    "no_accept": ("a VIP answers what policy.yaml accepts", "rules to `self`"),
    "strict_mode": _VRRP,
    "version": _VRRP,
    "native_ipv6": _VRRP,
    "down_timer_adverts": ("hafw has its own timers", "lease.heartbeat_ms and lease.lease_ms"),
    "include": ("keepalived reads no include behind a condition", ""),
}
_KEEPALIVED_BEGINNINGS = (
    ("notify", _SCRIPTS),
    ("vrrp_notify_", _SCRIPTS),
    ("startup_script", _SCRIPTS),
    ("shutdown_script", _SCRIPTS),
    ("garp_", _ANNOUNCED),
    ("vrrp_garp_", _ANNOUNCED),
    ("vrrp_gna_", _ANNOUNCED),
    ("smtp_", _MAIL),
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
"""They are told apart by what follows."""

_BY_ITSELF = ("hafw does it by itself", "")
_CONNTRACKD = {
    "Mode": ("hafw has one way to replicate", "the keys of `sync` in cluster.yaml"),
    "ExpectationSync": ("hafw replicates expectations of its helpers", "`helpers` in policy.yaml"),
    "TCPWindowTracking": _BY_ITSELF,
    "General": ("it is about conntrackd itself", ""),
    "Stats": ("hafw keeps no log of connections", ""),
    "Helper": ("hafw uses the kernel's helpers", "`helpers` in policy.yaml"),
    "Filter": (
        "rules decide what is replicated; a node's own connections never are",
        "`sync: never` in a rule of policy.yaml",
    ),
}


def of_keepalived(statement: Statement, *, is_global: bool = False) -> LeftOut:
    """A statement that has no key in cluster.yaml."""
    keyword, rest = statement.keyword, " ".join(statement.words[1:])
    found = _KEEPALIVED.get(keyword) or next(
        (words for start, words in _KEEPALIVED_BEGINNINGS if keyword.startswith(start)), None
    )
    if found in (_SCRIPTS, _ON_ACTIVE, _ON_BACKUP) and re.search(
        "conntrackd|primary-backup", rest
    ):
        found = _REPLICATION_SCRIPTS
    if not re.fullmatch(r"[A-Za-z][\w-]{0,40}", keyword):
        keyword = "a line without keyword"
    what = f"{keyword} {rest[:60]}" if keyword in _NAMED else keyword
    unknown = _PROCESS if is_global or keyword.startswith("net_namespace") else _NOT_KNOWN
    return LeftOut(statement.file, statement.line, what, *(found or unknown))


def of_conntrackd(statement: Statement) -> LeftOut:
    keyword = statement.keyword
    words = _CONNTRACKD.get(keyword, _BY_ITSELF)
    what = keyword if re.fullmatch(r"[A-Za-z]\w{0,40}", keyword) else "a line without keyword"
    return LeftOut(statement.file, statement.line, what, *words)

"""Series of edits that change every key of cluster.yaml three times in a row.

Each edit of a series applies to `START`, and the keys of one series change together.
"""

from tests.support.config_edits import SECOND, edited

LOG = "/run/hafw/lab/on_role.log"
SERVER, SERVER6 = "198.51.100.10", "2001:db8:2::10"


def dmz(number=3, device="dmz0"):
    """Return the edit that adds the segment `dmz`, with the networks of this number."""
    edit: dict[str, object] = {
        f"nodes.gw{n}.segments.dmz": {
            "device": device,
            "addresses": [f"198.18.{number}.{n}/24", f"2001:db8:{number}::{n}/64"],
        }
        for n in (1, 2)
    }
    return edit | {"groups.main.vips.dmz": [f"198.18.{number}.254", f"2001:db8:{number}::fe"]}


def command(name):
    return {"run": f"echo {name} $HAFW_NODE $HAFW_ROLE >>{LOG}"}


START = {
    "lease.heartbeat_ms": 100,
    "lease.lease_ms": 1000,
    "groups.main.on_role": [command("always")],
    "self_test": {"enabled": True},
}
OTHER_GROUP = {
    "groups.second": SECOND | {"vips": {"lan": ["192.0.2.253"], "wan": ["198.51.100.253"]}}
}


def _addresses(n):
    return {
        "groups.main.vips.lan": ["192.0.2.254", "2001:db8:1::fe", f"192.0.2.24{n}"],
        "groups.main.vips.wan": ["198.51.100.254", "2001:db8:2::fe", f"2001:db8:2::24{n}"],
        "groups.main.ignore_conflicts": ["lan", "wan"][:n],
        "groups.main.own_next_hop": [["lan"], ["wan"]][n - 1],
        "groups.main.send_from_virtual_mac": [["wan"], ["lan"]][n - 1],
        "groups.main.proxy_arp": [
            {"address": f"198.51.100.6{n}", "segment": "lan", "answer_on": "wan"}
        ],
        "nodes.gw1.segments.wan.accept_ra": n == 1,
        "nodes.gw2.segments.wan.accept_ra": n == 2,
        "devices.spare": {"device": f"spare{n}"},
    }


def _segments(n):
    edit = dmz() | {"quiet_segments": [["dmz"], ["wan"]][n - 1]}
    edit["nodes.gw2.segments.lan.addresses"] = ["192.0.2.2/24", "2001:db8:1::2/64"]
    edit["nodes.gw2.segments.lan.addresses"] += [f"192.0.2.10{n}/24"]
    edit["sync.postpone"] = False
    return edit | {"sync.segments": [["lan"], ["dmz", "lan"]][n - 1], "sync.gather_ms": n - 1}


def _ranking(n):
    return {
        "groups.main.order": ["gw2", "gw1"] if n == 1 else ["gw1", "gw2"],
        "groups.main.preempt_after_s": 3600 * n,
        "groups.main.optional_segments": [["wan"], ["lan"]][n - 1],
        "groups.main.segment_weights": [{"lan": 50}, {"wan": 300}][n - 1],
        "groups.main.upstream": {"wan": {"address": SERVER, "count": 5 * n}},
        "groups.main.weights": {"gw1": n},
        "groups.main.handoff_packets": 1000 * n,
        "checks.passes": {"command": {"run": "true"}, "weight": n},
        f"checks.ping{n}": {"ping": {"addresses": [SERVER]}},
    }


def _roles(n):
    return {
        "groups.main.on_role": [command(f"added{n}"), command("always")],
        "groups.main.routes": [{"to": "10.9.0.0/16"}, {"to": f"2001:db8:9{n}::/48"}],
        "routes": [{"to": f"10.7.{n}.0/24", "via": "192.0.2.10"}],
        "groups.main.addresses": [{"address": f"10.8.0.{n}/32"}],
        "groups.main.systemd_target": n == 1,
    }


def _services(n):
    return {
        "metrics.port": 7500 + n,
        "api": {"enabled": True, "port": 7600 + n},
        "accounting": {"folder": "/run/hafw/lab/flows", "files": 2 + n},
        "self_test": {"enabled": n == 2, "skip": ["wan"]},
        "may_differ": {"routes": [f"10.{n}.0.0/16"]},
        "repair_policy": n == 2,
        "notify": {
            "hook": {
                "webhook": f"http://127.0.0.1:{7500 + n}/",
                "format": ["slack", "ntfy"][n - 1],
            },
            f"command{n}": {"command": f"true {n}", "user": ["root", "daemon"][n - 1]},
        },
        "acknowledged": [
            {
                "warning": ["disk_low", "memory_low"][n - 1],
                "nodes": [f"gw{n}"],
                "reason": f"case {n}",
            }
        ],
        "fast_path": {"enabled": n == 1, "flows_max": 1000 * n, "bypass_rules": n == 1},
        "vrf": n == 1,
        "policy": f"policy{n}.yaml",
    }


def _role_details(n):
    here, there = [("lan", "wan"), ("wan", "lan")][n - 1]
    net = {"lan": "192.0.2", "wan": "198.51.100"}[there]
    route = {"to": "10.9.0.0/16", "via": f"{net}.10", "device": there, "source": f"{net}.254"}
    when, user = [("active", "nobody"), ("backup", "root")][n - 1]
    tunnel = {"group": "main", "vip_port": 51820, "active_only": True} if n == 1 else {}
    return {
        "nodes.gw1.segments.wan.accept_ra": n == 1,
        "groups.main.proxy_arp": [{"address": f"{net}.61", "segment": here, "answer_on": there}],
        "groups.main.addresses": [{"address": "10.8.0.1/32", "device": here}],
        "groups.main.routes": [route | {"metric": n, "table": 100 + n}],
        "routes": [route | {"metric": n, "table": 110 + n}],
        "groups.main.on_role": [
            command("always"),
            {"run": "true", "when": when, "timeout_s": 20 * n, "user": user},
        ],
        "devices.tunnel": {"device": "tunnel1", "device_on": {f"gw{n}": "tunnel2"}, **tunnel},
    }


def _check_details(n):
    own, port = ["127.0.0.1", "::1"][n - 1], 7500 + n
    http = {"url": f"http://gateway:{port}/health", "address": own, "status": [200, 502 + n]}
    interface = {"device": f"dmz{n - 1}", "device_on": {f"gw{n}": "lan0"}}
    kinds = {
        "command": {"run": f"true {n}", "user": ["root", "nobody"][n - 1]},
        "tcp": {"address": own, "port": port},
        "http": http | {"verify": n == 2},
        "ping": {"addresses": [SERVER, SERVER6][:n], "quorum": n},
        "interface": interface | {"port_of": ["lan", None][n - 1]},
    }
    timers = {"interval_ms": 2000 * n, "timeout_ms": 1500 * n, "fall": 3 + n, "rise": 2 + n}
    restricted = {
        "checks.ping.segment": "wan",
        "checks.tcp.groups": ["main"],
        "checks.uplink": {"ping": {"addresses": [SERVER]}, "uplink": "cable"},
    }
    return {
        **{f"checks.{kind}": {kind: of, "weight": 0, **timers} for kind, of in kinds.items()},
        "checks.command.nodes": [f"gw{n}"],
        **(restricted if n == 1 else {}),
        "groups.main.upstream": {
            "wan": {"address": [SERVER, SERVER6][n - 1], "interval_ms": 500 * n, "count": 10}
        },
    }


def _service_details(n):
    own, listen = ["127.0.0.1", "::1"][n - 1], ["127.0.0.1", "::1", ["lan", "sync0"][n - 1]]
    return {
        "metrics": {
            "port": 7500 + n,
            "listen": listen,
            "rules_max": n,
            "graphite": {"host": own, "port": 2003 + n, "prefix": f"site{n}", "each_s": 10 + n},
        },
        "api": {"enabled": n == 1, "listen": listen},
        "accounting": {
            "folder": f"/run/hafw/lab/flows{n}",
            "file_mb": n,
            "flows": n == 1,
            "ipfix": [{"address": own, "port": 4740, "biflow": False}] if n == 1 else [],
            "networks": [f"192.0.2.0/2{n + 3}"],
            "except_networks": [f"10.{n}.0.0/16"],
            "protocols": [["tcp"], ["udp"]][n - 1],
            "interim_s": 60 * n,
            "rule_mask": [0xFF, 0][n - 1],
            "log_groups": [n],
        },
        "self_test.skip": [["wan"], []][n - 1],
        "self_test.failover": n == 2,
        "self_test.routed": n == 1,
        "self_test.spare_mac": n == 1,
        "self_test.port": 7420 + n,
        "self_test.probe_port": 7430 + n,
        "may_differ.ports": [8000 + n],
        "may_differ.files": [f"/var/lib/list{n}"],
        "may_differ.tunnels": [f"vpn{n}"],
        "may_differ.sysctls": [f"net.ipv{2 + 2 * n}.neigh.default.gc_thresh3"],
    }


NODE_FILE = "/run/hafw/lab/greeting"
"""The lab's gateways share this path, so their variants must be equal."""


def _unit_details(n):
    service = {
        "unit": f"example{n}",
        "files": [["/etc/issue"], []][n - 1],
        "node_files": [[NODE_FILE], []][n - 1],
        "run_on": ["all", "active"][n - 1],
        "group": ["main", None][n - 1],
        "timeout_s": 20 + n,
        "weight": n,
    }
    commands = dict.fromkeys(("check", "reload", "status"), f"true {n}")
    return {"services": {"example": service | commands}}


def _details(n):
    return _role_details(n) | _check_details(n) | _service_details(n) | _unit_details(n)


def _timers(n):
    return {
        "lease": {
            "heartbeat_ms": 100 + 10 * n,
            "lease_ms": 1000 - 50 * n,
            "multicast": f"224.0.0.15{n}",
            "announce_interval_s": 5 + n,
            "alone_after_s": 60 + n,
        },
        "sync": {
            "multicast": f"239.192.74.2{n}",
            "transport": ["unicast", "auto"][n - 1],
            "beacon_ms": 20 + 10 * n,
            "ring_datagrams": 1024 * n,
            "hold_s": 1000 * n,
            "refresh_s": 100 * n,
            "delay_s": n,
        },
        "cpus": [{"policy": 0}, {"policy": 0, "lease": 1}][n - 1],
        "damping": {"losses": 3 + n},
        "quorum": ["strict", "majority"][n - 1],
    }


def _wiring(n):
    return {
        "groups.main.vrid": 10 + n,
        "quorum": ["take-over", "majority"][n - 1],
        "nodes.gw2.links.sync1.address": f"203.0.113.14{n}/25",
        **(dmz(4, "dmz1") if n == 1 else dmz()),
    }


def _members(n):
    third = {"device": f"dmz{n - 1}"}
    return {
        "nodes.gw1.links.sync2": third | {"address": f"198.18.{2 + n}.1/24"},
        "nodes.gw2.links.sync2": third | {"address": f"198.18.{2 + n}.2/24"},
        "cpus": {"lease": 2 - n, "policy": n - 1},
        "damping": {"quiet_s": 60 + n, "quiet_s_max": 3600 + n},
    }


def _role(node, role):
    """Return the edit that gives a node a role, and the segments that go with it."""
    lan = {"lan": {"device": "lan0", "addresses": ["192.0.2.9/24"]}}
    return {f"nodes.{node}.role": role, f"nodes.{node}.segments": lan if role == "gateway" else {}}


def _new_node(role):
    """Return the edit that adds a node whose machine has not been installed yet."""
    link = {"device": "sync0", "address": "203.0.113.10/25"}
    return {"nodes.new": {"id": 10, "links": {"sync0": link}}} | _role("new", role)


UNREPLICATED = {"sync.enabled": False}
BALANCED = {"groups.main.balance": "syn-owner"}
LIVE_SERIES = {
    "addresses": [_addresses(1), _addresses(2), {}],
    "segments": [_segments(1), {}, _segments(2), {}],
    "groups": [OTHER_GROUP, {}, OTHER_GROUP, {}],
    "ranking": [_ranking(1), _ranking(2), _ranking(1), {}],
    "roles": [_roles(1), _roles(2), _roles(1), {}],
    "services": [_services(1), _services(2), _services(1), {}],
    "details": [_details(1), _details(2), _details(1), {}],
    "own-mac": [{"groups.main.own_mac": names} for names in (["lan"], ["lan", "wan"], ["wan"])]
    + [{}],
    "replication": [UNREPLICATED, {}, UNREPLICATED, {}],
}
RESTART_SERIES = {
    "timers": [_timers(1), _timers(2), _timers(1)],
    "wiring": [dmz(), _wiring(1), _wiring(2), _wiring(1)],
    "balance": [BALANCED, {}, BALANCED],
    "members": [
        _members(1) | _new_node("witness"),
        _members(2),
        _members(1) | _new_node("gateway"),
    ],
}
REFUSED_EDITS = [
    {
        "name": f"other{n}",
        "lease.port": 7700 + n,
        "sync.port": 7710 + n,
        "sync.snapshot_port": 7720 + n,
        "raft.port": 7730 + n,
        "routed.relay_port": 7740 + n,
        "groups.main.index": 1 + n,
        "nodes.gw2.id": 20 + n,
    }
    for n in (1, 2, 3)
]
REFUSED_EDITS += [
    _role("gw1", "witness") | {"groups.main.order": ["gw2"]},
    _role("gw2", "witness") | {"groups.main.order": ["gw1"]},
    _role("wit", "gateway"),
    *[{"quorum": "two-node", "nodes.wit": None}] * 3,
    UNREPLICATED | {"lease.lease_ms": 900},
]


def configs_of(series):
    """Return the configuration before a series, and after each of its edits."""
    return [edited(START, edit) for edit in ({}, *series)]

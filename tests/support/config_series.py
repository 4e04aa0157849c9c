"""Series of edits that change every key of cluster.yaml three times in a row.

Each edit of a series applies to `START`, and the keys of one series change together.
"""

from tests.support.config_edits import SECOND, edited

LOG = "/run/hafw/lab/on_role.log"
SERVER = "198.51.100.10"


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
    return edit | {"sync.segments": [["lan"], ["dmz", "lan"]][n - 1]}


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
        "policy": f"policy{n}.yaml",
    }


def _timers(n):
    return {
        "lease": {
            "heartbeat_ms": 100 + 10 * n,
            "lease_ms": 1000 - 50 * n,
            "multicast": f"224.0.0.15{n}",
            "announce_interval_s": 5 + n,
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
    }


def _wiring(n):
    return {
        "groups.main.vrid": 10 + n,
        "nodes.gw2.links.sync1.address": f"203.0.113.14{n}/25",
        **(dmz(4, "dmz1") if n == 1 else dmz()),
    }


BALANCED = {"groups.main.balance": "syn-owner"}
LIVE_SERIES = {
    "addresses": [_addresses(1), _addresses(2), {}],
    "segments": [_segments(1), {}, _segments(2), {}],
    "groups": [OTHER_GROUP, {}, OTHER_GROUP, {}],
    "ranking": [_ranking(1), _ranking(2), _ranking(1), {}],
    "roles": [_roles(1), _roles(2), _roles(1), {}],
    "services": [_services(1), _services(2), _services(1), {}],
}
RESTART_SERIES = {
    "timers": [_timers(1), _timers(2), _timers(1)],
    "wiring": [dmz(), _wiring(1), _wiring(2), _wiring(1)],
    "balance": [BALANCED, {}, BALANCED],
}
REFUSED_EDITS = [
    {
        "name": f"other{n}",
        "lease.port": 7700 + n,
        "sync.port": 7710 + n,
        "sync.snapshot_port": 7720 + n,
        "raft.port": 7730 + n,
        "groups.main.index": 1 + n,
        "nodes.gw2.id": 20 + n,
    }
    for n in (1, 2, 3)
]


def configs_of(series):
    """Return the configuration before a series, and after each of its edits."""
    return [edited(START, edit) for edit in ({}, *series)]

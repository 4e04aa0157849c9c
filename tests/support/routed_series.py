"""Series of edits that change each key of a routed cluster three times in a row.

The keys of `aws` need a mock cloud, and are changed in tests/integration/hafw/features/aws.
"""

from hafw.config.load import load_cluster
from hafw.lab.bgp import directory_of
from hafw.lab.config_files import routed_config_file
from tests.support.config_edits import edited

BASE = load_cluster(routed_config_file()).model_dump(mode="json")
START = {"lease.heartbeat_ms": 100, "lease.lease_ms": 1000}


def _everything(n):
    edit = {
        "routed.segments.dmz": {"networks": [f"10.7{n}.0.0/16"]},
        "routed.daemon": "bird",
        "routed.daemon_socket": str(directory_of("{node}") / "bird.ctl"),
        "groups.main.vips.dmz": [],
        "groups.main.health_port": 7420 + n,
        "groups.second": {
            "index": 2,
            "order": ["gw2", "gw1"],
            "vips": {"lan": [], "dmz": [], "wan": ["203.0.113.2", "2001:db8:f::2"]},
            "networks": [f"10.7{n}.1.0/24"],
            "announce": {"wan": ["203.0.113.2"]},
        },
        "groups.main.networks": ["192.0.2.20", "2001:db8:1::20"],
        "shards": {
            "groups": ["main", "second"],
            "inside": [f"10.7{n}.0.0/16"],
            "announce": {"lan": ["10.72.0.0/15"]},
        },
    }
    for node in (1, 2):
        segments = f"nodes.gw{node}.segments"
        edit[f"{segments}.dmz"] = {"device": "dmz0", "addresses": [f"10.3.{node}.10/24"]}
        edit[f"{segments}.wan.stands_for"] = [
            {"address": f"10.2.{node}.2{n}", "vip": "203.0.113.2"}
        ]
    return edit


_LINK_OVER_LAN = {
    "routed.links": ["sync0", "sync1", "inside"],
    **{
        f"nodes.gw{n}.links.inside": {"device": "lan0", "address": f"10.1.{n}.10/24"}
        for n in (1, 2)
    },
}
LIVE_ROUTED = [edited(START, at, base=BASE) for at in ({}, _everything(1), {}, _everything(2))]
RESTART_ROUTED = [edited(START, at, base=BASE) for at in ({}, _LINK_OVER_LAN, {}, _LINK_OVER_LAN)]

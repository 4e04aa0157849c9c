"""Test that a cluster keeps forwarding when it loses the interfaces of a guest segment and a
link.
"""

import json
import re

import pytest

from hafw.lab.config_files import default_config_file
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("setup"),
]
LOST = [(node, device) for node in ("gw2", "gw1") for device in ("guest0", "sync1")]
LOST.append(("wit", "sync1"))
MORE = "      guest: [198.18.3.254]\nlease: {heartbeat_ms: 100, lease_ms: 1000}"


def unplug(node, device):
    """Delete an interface, and return a function that creates it again."""
    port = f"{node}-{device}"
    bridge = json.loads(on("sw", f"ip -json link show {port}"))[0]["master"]
    address = on(node, f"ip -4 -br address show {device}").split()[2]
    on(node, f"ip link del {device}")

    def plug_in():
        on(
            "sw",
            f"ip link add {port} up master {bridge} type veth peer {device} netns hafw-{node}",
        )
        on(node, f"ip address add {address} dev {device}")
        on(node, f"ip link set {device} up")

    return plug_in


def forwards(cluster):
    return cluster.execute("client", "ping", "-c1", "-W1", "198.51.100.10")[0] == 0


def names_the_causes():
    said = " ".join(hafwctl("status").stdout.split())
    named = "there is no interface guest0" in said and "sync1 is missing" in said
    return named and not re.search("cable|start them|hv1-guest|is down", said)


def test_at_run_time_at_boot_and_until_they_return(tmp_path):
    text = re.sub(
        r"    id: ([12])\n    segments:\n",
        r"\g<0>      guest: {device: guest0, addresses: [198.18.3.\1/24]}\n",
        default_config_file().read_text(),
    )
    with own_lab(tmp_path, MORE, cluster=text) as lab:
        cluster = Site(lab)
        pids = {node: lab.pids(node) for node in lab.config.nodes}
        returns = [unplug(*lost) for lost in LOST]
        wait_for(lambda: hafwctl("status").stdout, names_the_causes, 30)
        assert forwards(cluster)
        assert pids == {node: lab.pids(node) for node in pids}

        for node in pids:
            lab.power_off(node)
        for node in pids:
            lab.start(node)
        wait_for("it forwards after a boot", lambda: forwards(cluster), 60)
        wait_for(lambda: hafwctl("status").stdout, names_the_causes, 30)

        for plug_in in returns:
            plug_in()
        lab.wait_ready(60)
        wait_for(
            lambda: hafwctl("status").stdout,
            lambda: "PROBLEMS" not in hafwctl("status").stdout,
            60,
        )
        assert forwards(cluster)
        devices = json.loads(hafwctl("status", "--json").stdout)["devices"]
        assert [row["gated"] for row in devices if row["segment"] == "guest"] == [True, True]

"""A BACKUP uses the line that works, also after a restart of hafwd and a power cut."""

import json
import socket

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.drills.faults import FaultInjector
from tests.support.doctor import shell
from tests.support.own_lab import own_lab
from tests.support.own_traffic import roles, seen_source, socket_in
from tests.support.provider import FAR
from tests.support.provider_lab import provider_cluster
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
CABLE, FIBRE = "100.64.1.2", "100.64.2.2"
CABLE_DNS, FIBRE_DNS = "100.64.1.53", "100.64.2.53"
MORE = {
    "providers": {
        "fibre": {
            "segment": "wan2",
            "address": f"{FIBRE}/24",
            "router": "100.64.2.1",
            "name_servers": [FIBRE_DNS],
        }
    },
    "checks": {"far": {"ping": {"addresses": [FAR[4]]}, "uplink": "cable", "weight": 0}},
}
POLICY = """
zones: {lan: [lan], wan: [cable, fibre]}
nat:
  masquerade: [{from: lan, to: wan}]
uplinks: {cable: {}, fibre: {}}
"""
PROVIDERS = f"""
ip link add wan2 up type veth peer server-wan2 netns hafw-sw
ip -n hafw-sw link set server-wan2 master wan2 up
ip address add 100.64.1.1/24 dev wan0
ip address add 100.64.2.1/24 dev wan2
ip address add {FAR[4]}/32 dev lo
"""
NO_TRANSIT = """nft -f - <<END
table ip outage { chain in { type filter hook prerouting priority 0; iifname wan0 drop; }; }
END"""
"""The first provider loses the Internet, while its router still replies to ARP."""


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    cable = {"segment": "wan", "address": f"{CABLE}/24", "router": "100.64.1.1"}
    cable["name_servers"] = [CABLE_DNS]
    cluster = provider_cluster(cable, MORE)
    for name in ("gw1", "gw2"):
        cluster["nodes"][name]["segments"]["wan2"] = {"device": "wan2"}
    with own_lab(tmp_path_factory.mktemp("lines"), "", POLICY, json.dumps(cluster)) as made:
        shell(PROVIDERS, "server")
        yield made


def wait_for_source(gateway, address):
    wait_for(
        f"{gateway} sends from {address}",
        lambda: seen_source(gateway, 4, socket.SOCK_STREAM) == address,
        60,
    )


def wait_for_name_server(address):
    file = NodePaths("gw1").resolv_conf  # The gateways of a lab share it.
    wait_for(f"{address} is asked", lambda: file.read_text() == f"nameserver {address}\n", 40)


def test_the_backup_avoids_a_line_whose_check_fails(lab):
    _, backup = roles(lab)
    wait_for_source(backup, CABLE)
    shell(NO_TRANSIT, "server")
    try:
        wait_for_source(backup, FIBRE)
    finally:
        shell("nft delete table ip outage", "server")
    wait_for_source(backup, CABLE)


def test_the_name_servers_of_a_line_give_way_while_only_its_check_fails(lab):
    wait_for_name_server(CABLE_DNS)
    # Packets keep coming back, so the line itself looks well.
    with lab.spawn("server", ["ping", "-q", "-i0.2", "-w60", "-I", FAR[4], CABLE]) as pings:
        shell(NO_TRANSIT, "server")
        try:
            wait_for_name_server(FIBRE_DNS)
        finally:
            shell("nft delete table ip outage", "server")
            pings.terminate()
    wait_for_name_server(CABLE_DNS)


def test_without_a_prefix_ipv6_fails_at_once(lab):
    _, backup = roles(lab)
    with (
        socket_in(backup, socket.AF_INET6, socket.SOCK_STREAM) as sock,
        pytest.raises(OSError, match="unreachable"),
    ):
        sock.connect((FAR[6], 80))


def test_the_way_outlasts_hafwd_and_ends_with_a_takeover(lab):
    active, backup = roles(lab)
    wait_for_source(backup, CABLE)
    faults = FaultInjector(lab)
    try:
        for gateway in lab.gateways:
            faults.stop(gateway, "hafwd")
        assert seen_source(backup, 4, socket.SOCK_STREAM) == CABLE
        faults.thaw()
        faults.kill(backup, "hafwd")
        faults.power_off(active)
        wait_for(f"{backup} takes over", lambda: roles(lab) == (backup, active), 30)
        wait_for_source(backup, CABLE)
        faults.start(active)
        wait_for_source(active, CABLE)
    finally:
        faults.undo_all()

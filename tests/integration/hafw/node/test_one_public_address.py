"""Follow the section "One public address" of docs/reference/network.md in a lab."""

import re
import socket

import pytest

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.commands import hafwctl
from tests.support.network import ip, on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
SECTION = (ROOT / "docs/reference/network.md").read_text().split("## One public address")[1]
SECTION = SECTION.partition("\n## ")[0]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\nsync: {beacon_ms: 100}"
VIP = "198.51.100.254"
FAR_SERVER = "198.18.7.1"
WAIT_S = 60


def public_address(host):
    """Return the address from which the host reaches a server on the Internet, or None."""
    with entered(namespace_of("server")):
        server = socket.create_server((FAR_SERVER, 0))
    with server, entered(namespace_of(host)), socket.socket() as client:
        client.settimeout(0.5)
        server.settimeout(WAIT_S)
        if client.connect_ex(server.getsockname()):
            return None
        connection, (address, _) = server.accept()
        connection.close()
        return address


def check_active(active, backup):
    # A move can be refused until both gateways have reported their new routes.
    move = ("group", "move", "main", active, "--yes")
    wait_for(f"the move to {active}", lambda: hafwctl(*move).returncode == 0, WAIT_S)
    wait_for(f"{active} sends from the VIP", lambda: public_address(active) == VIP, WAIT_S)
    wait_for("the LAN is online", lambda: public_address("client") == VIP, WAIT_S)
    assert public_address(backup) is None


@pytest.mark.usefixtures("lab_alone")
def test_the_active_gateway_reaches_the_internet_from_the_vip(tmp_path):
    cluster = (FOLDER / "cluster.yaml").read_text()
    cluster = re.sub(r"198\.51\.100\.(\d)/24", r"10.0.255.\1/24", cluster)
    (routes,) = re.findall(r"  main:\n(.+?)```", SECTION, re.DOTALL)
    with own_lab(tmp_path, routes + TIMERS, cluster=cluster) as lab:
        on("server", "ip address add 198.51.100.100/24 dev wan0")
        on("server", f"ip address add {FAR_SERVER} dev lo")
        for gateway in lab.gateways:
            for command in re.findall(r"gw1# ip (.+)", SECTION):
                ip(namespace_of(gateway), command.replace("eth0", "wan0"))
        check_active("gw2", "gw1")
        check_active("gw1", "gw2")

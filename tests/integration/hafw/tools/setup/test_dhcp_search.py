"""Test that setup finds a real DHCP server, and takes no lease from it."""

import subprocess
import sys

import pytest

from tests.support.network import Port, cable, inside, nsenter, spaces
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
SEARCH = """
from hafw.tools.setup.dhcp import find_dhcp_servers
for device, server in find_dhcp_servers(["lan0", "guest0"]).items():
    print(device, server)
"""


def test_a_server_is_found_only_on_its_own_segment(tmp_path):
    leases = tmp_path / "leases"
    with spaces("gateway", "router") as (gateway, router):
        cable(Port(gateway, "lan0", ["192.0.2.1/24"]), Port(router, "lan0", ["192.0.2.77/24"]))
        cable(Port(gateway, "guest0", ["10.0.1.1/24"]), Port(router, "guest0"))
        dnsmasq = [
            *nsenter(router), "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0",
            "--dhcp-range=192.0.2.100,192.0.2.199", f"--dhcp-leasefile={leases}",
        ]  # fmt: skip
        with subprocess.Popen(dnsmasq, stderr=subprocess.DEVNULL) as server:
            try:
                wait_for("dnsmasq listens", lambda: ":67" in inside(router, "ss", "-Hlun"))
                found = inside(gateway, sys.executable, "-c", SEARCH)
            finally:
                server.terminate()
    assert found.split() == ["lan0", "192.0.2.77"]
    assert not leases.read_text()

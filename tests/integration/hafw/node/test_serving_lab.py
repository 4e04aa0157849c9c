"""Test that gateways compare their real sockets and WireGuard tunnels, and act on a difference."""

import json
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.commands import hafwctl, well
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s, wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("daemons"),
]
MORE = """lease: {heartbeat_ms: 100, lease_ms: 1000}
devices: {vpn: {device: "wg*", group: main, vip_port: 51820}}
may_differ: {ports: [9100]}
"""
POLICY = """zones: {lan: [lan], wan: [wan], road: [vpn]}
rules: [{from: lan, to: self, action: accept}]
"""
PEER = "B" * 42 + "A="


def wg(node, *words):
    subprocess.run(["wg", "set", f"wg-{node}", *words], check=True, timeout=10)


def start_tunnel(stack, node):
    name = f"wg-{node}"
    with entered(namespace_of(node)):
        stack.callback(
            stack.enter_context(subprocess.Popen(["wireguard-go", "-f", name])).terminate
        )
        wait_20s("the tunnel listens", Path(f"/run/wireguard/{name}.sock").exists)
        wg(node, "listen-port", "51820", "peer", PEER, "allowed-ips", "10.66.0.2,fd66::2")
        subprocess.run(["ip", "link", "set", name, "up"], check=True, timeout=10)


def bind(stack, node, address, port, kind=socket.SOCK_DGRAM):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with entered(namespace_of(node)):
        bound = stack.enter_context(socket.socket(family, kind))
    bound.bind((address, port))
    return bound


def serve_dns(stack, node):
    bind(stack, node, "", 53)
    bind(stack, node, "::", 53, socket.SOCK_STREAM).listen()


def status():
    return json.loads(hafwctl("status", "--node", "wit", "--json").stdout)


def await_problems(wanted):
    def found():
        return {row["code"]: row["fields"].get("what") for row in status()["problems"]}

    wait_for(lambda: f"{wanted}, not {found()}", lambda: found() == wanted, 60)


def test_a_backup_without_dns_and_with_a_revoked_peer_is_no_successor(tmp_path):
    with own_lab(tmp_path, MORE, POLICY) as lab, ExitStack() as stack:
        for node in lab.gateways:
            start_tunnel(stack, node)
        lab.wait_ready(30)
        cluster = Site(lab)
        active, backup = cluster.active(), cluster.backup()
        bind(stack, active, "::", 0)
        bind(stack, active, "::1", 323)
        bind(stack, active, "", 9100)
        bind(stack, active, "", 2000).connect(("192.0.2.10", 514))
        serve_dns(stack, active)
        wg(active, "peer", PEER, "remove")
        await_problems(
            {
                "ports_not_listening": "tcp/53, udp/53",
                "wireguard_differs": "peers and allowed addresses",
            }
        )
        assert not status()["survives_any_loss"]
        assert hafwctl("node", "drain", active, "--yes").returncode == 1
        assert hafwctl("group", "move", "main", backup, "--yes").returncode == 1
        assert cluster.holders() == [active]

        serve_dns(stack, backup)
        wg(backup, "peer", PEER, "remove")
        await_problems({})
        wait_20s("the promise is back", lambda: status()["survives_any_loss"])
        well("node", "drain", active, "--yes")

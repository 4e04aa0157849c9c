"""Daily administration in `test_debian_13`: revisions, the API and the web page."""

import io
import json
import re
import ssl
import subprocess
import time
from contextlib import contextmanager
from http.client import HTTPSConnection

from ruamel.yaml import YAML

from tests.support.booted_lab import added
from tests.support.chromium import chromium
from tests.support.waiting import wait_for
from tests.vm.machines import SECOND_S
from tests.vm.systems import check_privileges

API_PORT = 7417
WAIT_S = 60 * SECOND_S
SERVERS = ("198.51.100.10", "2001:db8:2::10")
PINGS_IN_FLIGHT_MAX = 20
GUEST = """\
ip netns add guest
ip link add link eth1 name guest0 netns guest type vlan id 30
ip -n guest link set guest0 up
ip -n guest address add 10.30.0.50/24 dev guest0
ip -n guest address add 2001:db8:30::50/64 dev guest0 nodad
ip -n guest route add default via 10.30.0.254
ip -n guest route add default via 2001:db8:30::fe
"""
API = {"api": {"enabled": True, "listen": ["127.0.0.1", "lan"]}}
API_POLICY = {
    "services": {"api": {"tcp": [API_PORT]}},
    "rules": [{"from": "lan", "to": "self", "services": ["api"], "action": "accept"}],
}


def apply(gateway, cluster, policy):
    """Add to a gateway's two files, and apply them with one command."""
    yaml = YAML(typ="safe")
    for name, more in (("cluster", cluster), ("policy", policy)):
        file = f"/etc/hafw/{name}.yaml"
        yaml.dump(added(yaml.load(gateway.run(f"cat {file}")), more), text := io.StringIO())
        gateway.write(file, text.getvalue())
    gateway.run("hafwctl config apply --yes")


def wait_until_true(machine, command):
    """Repeat a command until it succeeds, with pauses because each login is expensive."""
    what = f"{machine.name}# {command}"
    wait_for(what, lambda: machine.answers(command) or time.sleep(SECOND_S), WAIT_S)


def pids(machines, daemon):
    return [at.run(f"cat /run/hafw/{name}/{daemon}.pid") for name, at in machines.items()]


@contextmanager
def unnoticed_by_systemd(machines):
    """Require that hafwd stays the same active main process of its unit during the block."""

    def units():
        show = "systemctl show --property=MainPID,NRestarts,ActiveState hafwd"
        return [machine.run(show) for machine in machines.values()]

    before = units()
    yield
    assert units() == before


@contextmanager
def no_ping_lost(witness):
    """Ping from the LAN to the WAN in both families during the block, 20 times a second."""
    for number, server in enumerate(SERVERS):
        witness.run(
            f"systemd-run -q -u ping{number} -p StandardOutput=truncate:/run/ping{number} "
            f"-p KillSignal=SIGINT ip netns exec client ping -n -i 0.05 {server}"
        )
    try:
        yield
    finally:
        witness.run("sleep 2; systemctl stop ping0 ping1")
    for number, server in enumerate(SERVERS):
        said = witness.run(f"cat /run/ping{number}")
        sent = int(re.findall(r"(\d+) packets transmitted", said)[0])
        answered = set(map(int, re.findall(r"bytes from .* icmp_seq=(\d+)", said)))
        assert sent > 2 * PINGS_IN_FLIGHT_MAX
        assert set(range(1, sent - PINGS_IN_FLIGHT_MAX)) - answered == set(), server


def add_a_vlan(machines, typed_on):
    """Follow docs/operating/vlan.md, with both families."""
    nodes = {}
    for number in (1, 2):
        v4, v6 = f"10.30.0.{number}/24", f"2001:db8:30::{number}/64"
        nodes[f"gw{number}"] = {"segments": {"guest": {"device": "guest0", "addresses": [v4, v6]}}}
        machines[f"gw{number}"].run(
            "ip link add link bond0 name guest0 up type vlan id 30"
            f" && ip address add {v4} dev guest0 && ip address add {v6} dev guest0 nodad"
        )
    witness = machines["wit"]
    witness.run(f"set -e\n{GUEST}")
    pings = [f"ip netns exec guest ping -c 1 -W 2 {server}" for server in SERVERS]
    assert not any(map(witness.answers, pings))
    vips = {"guest": ["10.30.0.254", "2001:db8:30::fe"]}
    policy = {
        "zones": {"guest": ["guest"]},
        "rules": [{"from": "guest", "to": "wan", "action": "accept"}],
        "nat": {"masquerade": [{"from": "guest", "to": "wan"}]},
    }
    leased = pids(machines, "leased")
    with unnoticed_by_systemd(machines), no_ping_lost(witness):
        apply(typed_on, {"nodes": nodes, "groups": {"main": {"vips": vips}}}, policy)
        wait_until_true(witness, " && ".join(pings))
    assert pids(machines, "leased") == leased
    for machine in machines.values():
        wait_until_true(machine, "grep guest0 /etc/hafw/cluster.yaml")


def change_a_timer(machines, typed_on):
    """Apply a key that needs a rolling restart, in which each hafwd replaces itself."""
    before = pids(machines, "leased")
    with unnoticed_by_systemd(machines):
        apply(typed_on, {"sync": {"beacon_ms": 250}}, {})
    assert all(old != new for old, new in zip(before, pids(machines, "leased"), strict=True))
    for machine in machines.values():
        wait_until_true(machine, "grep 'beacon_ms: 250' /etc/hafw/cluster.yaml")


@contextmanager
def tunnel(machine):
    """Forward the API's port on this host's loopback to the machine's."""
    options = f"-L127.0.0.1:{API_PORT}:127.0.0.1:{API_PORT}", "-oExitOnForwardFailure=yes"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with machine.start_command("echo open; cat", *options, **pipes) as process:
        try:
            assert process.stdout.readline() == b"open\n"
            yield
        finally:
            process.terminate()


class Client:
    """A client of the API behind `tunnel`, which trusts only the node's certificate."""

    def __init__(self, machine):
        machine.run("hafwctl api certificate >/run/api.pem")
        self._tls = ssl.create_default_context(cadata=machine.run("cat /run/api.pem"))

    @contextmanager
    def response(self, path, token="", body=None):
        connection = HTTPSConnection("127.0.0.1", API_PORT, timeout=WAIT_S, context=self._tls)
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"}
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            yield connection.getresponse()
        finally:
            connection.close()

    def ask(self, *request, status=200):
        with self.response(*request) as response:
            text = response.read().decode()
        assert response.status == status, text
        return text


def new_token(machine, name, scope):
    machine.run(f"hafwctl api token add {name} --scope {scope} >/run/token")
    return machine.run("cat /run/token").strip()


def use_the_api(machines, holder, other):
    """Turn the API on, and use it on the ACTIVE gateway, last of all for a switchover."""
    with unnoticed_by_systemd(machines):
        apply(holder, API, API_POLICY)
    for address in ("192.0.2.1", "2001:db8:1::2"):
        connect = f"ip netns exec client bash -c ': </dev/tcp/{address}/{API_PORT}'"
        wait_until_true(machines["wit"], connect)
    reader, writer = new_token(holder, "reader", "read"), new_token(holder, "deploy", "write")
    client = Client(holder)
    with tunnel(holder):
        client.ask("/active")
        assert "hafw_" in client.ask("/metrics")
        client.ask("/api/v1/status", status=401)
        status = json.loads(client.ask("/api/v1/status", reader))
        assert {row["peer"] for row in status["peers"]} == {other.name, "wit"}
        trace = f"trace?protocol=icmp&src=192.0.2.10&dst={SERVERS[0]}"
        for path in ("flows", "policy", "revisions", "rules", "traffic", trace):
            client.ask(f"/api/v1/{path}", reader)
        with client.response("/api/v1/events", reader) as events:
            assert any(line.startswith(b"data: {") for line in events)

        block = {"action": "add", "entries": ["198.18.7.0/24"]}
        client.ask("/api/v1/lists/blocked", reader, block, status=403)
        assert json.loads(client.ask("/api/v1/lists/blocked", writer, block))["changed"]
        wait_until_true(other, "nft list ruleset | grep 198.18.7.0/24")

        client.ask("/api/v1/groups/main/switchover", writer, {"to": other.name})
        logged = f"journalctl -b HAFW_EVENT=group_moved | grep 'switchover from {holder.name}'"
        wait_until_true(holder, logged)
        client.ask("/active", status=503)
    assert "switchover" in holder.run("hafwctl api audit")
    check_privileges(holder, ("leased", "webd"))


def look_at_the_page(holder, other, folder):
    """Open the BACKUP's page after `use_the_api` has moved the group from there."""
    token = new_token(other, "on-call", "read")
    with tunnel(other), chromium(folder) as browser, browser.tab() as tab:
        tab.call("Security.setIgnoreCertificateErrors", ignore=True)  # It is self-signed.
        tab.open(f"https://127.0.0.1:{API_PORT}/")
        tab.wait("#sign-in")
        tab.type("#token", token)
        tab.press("Enter")
        tab.wait("#banner", f"{holder.name} is ACTIVE")
        tab.wait("#timeline li:first-child", f"{other.name} handed group main over to")
        tab.open(f"https://127.0.0.1:{API_PORT}/#rules")
        tab.wait("#rule-list", "the LAN goes anywhere")
        tab.screenshot(folder / "page.png")
        assert tab.errors() == []

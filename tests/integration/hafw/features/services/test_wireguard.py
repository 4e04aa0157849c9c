"""Test the changes of a running tunnel, with the real wg-quick in the place of its unit."""

import asyncio
import base64
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.config.services import ServiceConfig
from hafw.features.services import wireguard, wireguard_names
from hafw.features.services.record import ServiceRecord, read_records
from hafw.features.services.wireguard_file import parse_tunnel
from hafw.features.vpn.peers import BEGIN, END
from hafw.kernel.device_list import index_of
from hafw.kernel.netns import entered
from tests.support.network import namespaces
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
PATHS = NodePaths("gw1")
NAME = "hafw-quick"
SOCKET = Path(f"/run/wireguard/{NAME}.sock")
PRIVATE, BRANCH, FIRST, SECOND, SHARED, OTHER = (
    base64.b64encode(bytes([n]) * 32).decode() for n in range(1, 7)
)
INTERFACE = f"[Interface]\nPrivateKey = {PRIVATE}\nAddress = 10.8.0.1/24\n"


def shell(script, **variables):
    return subprocess.check_output(["sh", "-ec", script], text=True, env=os.environ | variables)


def peer(key, network, *lines):
    return "\n".join(["[Peer]", f"PublicKey = {key}", f"AllowedIPs = {network}", *lines, ""])


def peers():
    return parse_tunnel(shell(f"wg showconf {NAME}")).peers


class Gateway:
    """The files of one tunnel, and the hafwd that loads them."""

    def __init__(self, directory):
        self.directory = directory
        self.file = directory / f"{NAME}.conf"
        self.contents = {}
        self.starts = 0

    def write(self, main=None, **others):
        texts = {self.directory / name: text for name, text in others.items()}
        for file, text in ({self.file: main} if main else {}).items() | texts.items():
            file.write_text(text)
            file.chmod(0o700)
            self.contents[str(file)] = text.encode()

    def start_hafwd(self, record=None):
        self.service = ServiceConfig(unit=f"wg-quick@{NAME}", files=list(self.contents))
        self.record = record or read_records(PATHS).get("vpn", ServiceRecord())
        self.tunnel = wireguard.Tunnel(self.service, PATHS, "vpn", self.record, asyncio.Lock())

    def apply(self, main=None, **others):
        """Load changed files, each time with a new hafwd."""
        self.write(main, **others)
        self.start_hafwd()
        is_down = bool(self.tunnel.why_down())
        asyncio.run(self.tunnel.load(self.contents, self.start, needs_restart=is_down))

    def poll(self):
        asyncio.run(self.tunnel.poll(self.contents))

    async def start(self):
        self.starts += 1
        wait_for("the last tunnel has ended", lambda: not SOCKET.exists())
        shell(
            f"wg-quick up {self.file} >/dev/null",
            BASH_ENV=str(Path(wireguard.__file__).with_name("wg-quick.bash")),
            WG_ENDPOINT_RESOLUTION_RETRIES="infinity",
            WG_QUICK_USERSPACE_IMPLEMENTATION=shutil.which("wireguard-go") or "wireguard",
        )

    async def stop(self, *_arguments):
        if index_of(NAME):
            shell(f"wg-quick down {self.file}")


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    made = Gateway(tmp_path)
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    PATHS.run.mkdir(parents=True)
    monkeypatch.setattr(ServiceConfig, "tunnel_file", str(made.file))
    monkeypatch.setattr(wireguard, "has_systemd", lambda: True)
    monkeypatch.setattr(wireguard, "systemctl", made.stop)
    monkeypatch.setattr(wireguard_names, "RETRY_S", 0.0)
    with namespaces(NAME), entered(NAME):  # No name server can be reached from here.
        yield made
        shell(f"ip link delete {NAME} || true")
    wait_for("the tunnel has ended", lambda: not SOCKET.exists())


def test_a_name_that_does_not_resolve_holds_up_nobody(gateway, monkeypatch):
    branch = peer(BRANCH, "10.9.0.0/24", "endpoint=branch.invalid:7 # dynamic\r")
    first = peer(FIRST, "10.8.0.2", "Endpoint = [2001:db8::2]:7")
    second = peer(SECOND, "10.8.0.3", "Endpoint = 192.0.2.3:7")
    gateway.apply(INTERFACE + branch + first + second)
    endpoints = {key: found.endpoint for key, found in peers().items()}
    assert endpoints == {BRANCH: "", FIRST: "[2001:db8::2]:7", SECOND: "192.0.2.3:7"}
    gateway.apply(INTERFACE + branch + first)
    assert peers().keys() == {BRANCH, FIRST}
    wait_for("the warning", lambda: gateway.poll() or gateway.tunnel.unresolved)
    assert gateway.tunnel.unresolved == [f"line 4 of {gateway.file}"]

    addresses = {b"branch.invalid": "192.0.2.7", b"moved.invalid": "2001:db8::7"}
    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda name, *_, **__: look_up(addresses[name], 0))
    wait_for("the endpoint", lambda: gateway.poll() or peers()[BRANCH].endpoint == "192.0.2.7:7")
    assert gateway.tunnel.unresolved == []
    gateway.apply(INTERFACE + branch.replace("branch.", "moved.") + first)
    wait_for("the move", lambda: gateway.poll() or peers()[BRANCH].endpoint == "[2001:db8::7]:7")
    assert gateway.starts == 1


def test_the_files_of_hooks_come_into_force_without_a_restart(gateway, tmp_path):
    main = (
        f"[Interface]\nPostUp = wg set %i private-key {tmp_path}/key\n"
        f"PostUp = wg set %i peer {FIRST} preshared-key {tmp_path}/shared\n"
        f"PostUp = wg addconf %i {tmp_path}/more\n{peer(FIRST, '10.8.0.2')}"
    )
    branch = peer(BRANCH, "10.9.0.0/24", "Endpoint = branch.invalid:7")
    gateway.apply(main, key=PRIVATE, shared=SHARED, more=branch + peer(SECOND, "10.8.0.3"))
    assert peers().keys() == {BRANCH, FIRST, SECOND}
    assert peers()[FIRST].preshared_key == SHARED

    gateway.apply(key=OTHER, shared=OTHER, more=branch)
    assert peers().keys() == {BRANCH, FIRST}
    assert peers()[FIRST].preshared_key == OTHER
    assert shell(f"wg show {NAME} public-key") == shell(f"wg pubkey <{tmp_path}/key")
    assert gateway.starts == 1


def test_what_a_script_has_loaded_stays_until_the_script_changes(gateway, tmp_path):
    main = f"{INTERFACE}PostUp = {tmp_path}/up\n{peer(FIRST, '10.8.0.2')}"
    script = f"#!/bin/sh\nwg set {NAME} peer {FIRST} preshared-key {tmp_path}/shared"
    up = f"{script} peer {BRANCH}\n"
    gateway.apply(main + peer(SECOND, "10.8.0.3"), up=up, shared=SHARED)
    gateway.apply(f"{main}PersistentKeepalive = 9\n")
    assert peers().keys() == {BRANCH, FIRST}
    assert (peers()[FIRST].preshared_key, peers()[FIRST].keepalive_s) == (SHARED, 9)
    assert gateway.starts == 1
    gateway.apply(up=script)
    assert peers().keys() == {FIRST}


def test_a_revocation_works_if_it_is_unknown_what_the_tunnel_has_loaded(gateway):
    kept = INTERFACE + peer(FIRST, "10.8.0.2", "Endpoint = 192.0.2.2:7")
    gateway.apply(kept + peer(SECOND, "10.7.0.0/24"))
    shell(f"wg set {NAME} peer {FIRST} endpoint 192.0.2.99:7")
    gateway.start_hafwd(ServiceRecord(tunnel_digest=gateway.record.tunnel_digest))
    gateway.write(kept)
    asyncio.run(gateway.tunnel.load(gateway.contents, gateway.start, needs_restart=False))
    assert peers().keys() == {FIRST}
    assert "10.7.0.0" not in shell("ip route")
    assert peers()[FIRST].endpoint == "192.0.2.2:7"
    assert gateway.starts == 1


@pytest.mark.parametrize("verb", ["reload", "restart"])
def test_an_edit_that_was_loaded_by_hand_can_be_discarded(gateway, verb):
    applied = INTERFACE + peer(FIRST, "10.8.0.2")
    gateway.apply(applied)
    gateway.file.write_text(INTERFACE + peer(FIRST, "10.8.0.9") + peer(SECOND, "10.8.0.3"))
    if verb == "reload":
        shell(f"wg-quick strip {gateway.file} | wg syncconf {NAME} /dev/stdin")
    else:
        asyncio.run(gateway.stop())
        asyncio.run(gateway.start())
    gateway.poll()
    gateway.apply(applied)
    assert peers() == parse_tunnel(applied).peers


def test_a_restart_undoes_the_hooks_of_the_last_start(gateway):
    hooks = "PostUp = ip rule add pref 7 table 7\nPostDown = ip rule del pref 7\n"
    gateway.apply(INTERFACE + hooks)
    assert "lookup 7" in shell("ip rule")
    gateway.apply(INTERFACE)
    assert "lookup 7" not in shell("ip rule")


def test_a_start_runs_no_command_for_a_user_of_hosts_yaml(gateway, tmp_path):
    user = peer(FIRST, "10.8.0.2")
    block = f"{BEGIN}{user}{END}00000000\n"
    hook = f"PostUp = wg show %i allowed-ips >{tmp_path}/seen\n"
    gateway.write(INTERFACE + hook + block + peer(BRANCH, "10.9.0.0/24"))
    trace = shell(
        f"bash -x $(command -v wg-quick) up {gateway.file} >$LOG 2>&1; cat $LOG",
        LOG=str(tmp_path / "log"),
        BASH_ENV=str(Path(wireguard.__file__).with_name("wg-quick.bash")),
        WG_QUICK_USERSPACE_IMPLEMENTATION=shutil.which("wireguard-go") or "wireguard",
    )
    assert [line for line in trace.splitlines() if " add_route " in line] == [
        "+ add_route 10.9.0.0/24"
    ]
    assert peers().keys() == {FIRST, BRANCH}
    assert FIRST in (tmp_path / "seen").read_text()
    for address in ("10.8.0.2", "10.9.0.1"):
        assert NAME in shell(f"ip route get {address}")

"""Test the built-in checks and the reload of WireGuard against the real programs."""

import asyncio
import base64
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.config.services import ServiceConfig
from hafw.features.services import checking, commands, dnsmasq_file, wireguard
from hafw.features.services.commands import ServiceError
from hafw.features.services.record import ServiceRecord
from hafw.features.services.wireguard import Tunnel
from hafw.features.services.wireguard_file import parse_tunnel
from hafw.kernel.netns import entered
from tests.support.config_edits import edited
from tests.support.network import namespaces, shell
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]
PATHS = NodePaths("gw1")
TUNNEL = "hafw-known"
PRIVATE, FIRST, SECOND, SHARED = (base64.b64encode(bytes([n]) * 32).decode() for n in range(1, 5))
INTERFACE = f"[Interface]\nPrivateKey = {PRIVATE}\nAddress = 10.8.0.1/24, fd08::1/64\n"
ONE_PEER = f"{INTERFACE}[Peer]\nPublicKey = {FIRST}\nAllowedIPs = 10.8.0.2, fd08::2\n"


@pytest.fixture(autouse=True)
def _run_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(checking, "has_systemd", lambda: False)
    monkeypatch.setattr(wireguard, "has_systemd", lambda: False)


@pytest.fixture
def tunnel():
    """Enter a network namespace with a WireGuard interface."""
    program = shutil.which("wireguard-go") or "wireguard"
    with (
        namespaces(TUNNEL),
        entered(TUNNEL),
        subprocess.Popen([program, "--foreground", TUNNEL]) as process,
    ):
        try:
            wait_for("the tunnel", Path(f"/run/wireguard/{TUNNEL}.sock").exists)
            shell(f"ip link set {TUNNEL} up")
            yield
        finally:
            process.terminate()


def peers():
    return parse_tunnel(shell(f"wg showconf {TUNNEL}")).peers


def problems(unit, files, deleted=()):
    service = {"unit": unit, "files": list(map(str, files)), "reload": "true"}
    contents = {str(path): text.encode() for path, text in files.items()}
    config = edited({"services.a": service})
    return asyncio.run(checking.check_services(config, PATHS, contents, deleted))


def test_the_parser_reads_a_file_as_wg_quick_does(tunnel, tmp_path):
    lines = [
        "  allowedips=10.9.0.7/24 ,fd09::/64  # a branch\r",
        "AllowedIPs = 10.9.0.0/33",
        "AllowedIPs = 10.9.0.0/255.255.0.0",
        "AllowedIPs = 10.9.0.1 10.9.0.2",
        "AllowedIPs = 10.9.0.1,",
        "AllowedIPs =",
        "Endpoint = [2001:db8::1]:51820",
        "Endpoint = 192.0.2.1",
        "PersistentKeepalive = OFF",
        "PersistentKeepalive = 65536",
        f"PresharedKey = {SHARED}",
        f"PresharedKey = {SHARED[1:]}",
        f"[peer]\nPublicKey={SECOND}",
        "[Peer]",
        "Address = 10.9.0.1",
        "; a comment",
    ]
    file = tmp_path / "wg0.conf"
    for line in lines:
        file.write_text(ONE_PEER + line)
        refused = shell(f"wg-quick strip {file} | wg setconf {TUNNEL} /dev/stdin || echo refused")
        try:
            parsed = parse_tunnel(ONE_PEER + line).peers
        except ValueError:
            parsed = None
        assert parsed == (None if refused else peers()), line


def test_peers_and_their_routes_follow_the_file(tunnel):
    def routes():
        shown = shell("ip route show proto boot; ip -6 route show proto boot")
        return [line.split()[0] for line in shown.splitlines()]

    def sync(text):
        asyncio.run(managed.load({path: text.encode()}, None, needs_restart=False))

    path = f"/etc/wireguard/{TUNNEL}.conf"
    service = ServiceConfig(unit=f"wg-quick@{TUNNEL}", files=[path])
    managed = Tunnel(service, PATHS, "vpn", ServiceRecord(), asyncio.Lock())
    second = f"{ONE_PEER}[Peer]\nPublicKey = {SECOND}\n"
    sync(ONE_PEER)
    shell(f"wg set {TUNNEL} peer {FIRST} endpoint 192.0.2.7:7")
    roaming = peers()[FIRST]
    for text, expected in (
        (f"{second}PresharedKey = {SHARED}\nAllowedIPs = 10.9.0.1", ["10.9.0.1"]),
        (f"{second}PersistentKeepalive = 9\nAllowedIPs = 10.9.0.1", ["10.9.0.1"]),
        (f"{second}AllowedIPs = 10.7.0.0/16, fd07::/64", ["10.7.0.0/16", "fd07::/64"]),
        (ONE_PEER, []),
    ):
        sync(text)
        assert peers() == parse_tunnel(text).peers | {FIRST: roaming}
        assert routes() == expected

    shell("ip route add blackhole 10.6.0.0/16")
    with pytest.raises(ServiceError, match="ip route add"):
        sync(f"{second}AllowedIPs = 10.6.0.0/16")
    with pytest.raises(ServiceError, match="needs a restart"):
        sync(f"{INTERFACE}MTU = 1300")
    sync(INTERFACE)
    assert (peers(), routes()) == ({}, ["blackhole"])


def test_dnsmasq_checks_the_new_files_together_with_the_others(tmp_path, monkeypatch):
    main = tmp_path / "dnsmasq.conf"
    directory = tmp_path / "dnsmasq.d"
    monkeypatch.setattr(dnsmasq_file, "MAIN_FILE", str(main))
    monkeypatch.setattr(dnsmasq_file, "DIRECTORY", str(directory))
    monkeypatch.setattr(dnsmasq_file, "DEFAULTS_FILE", str(tmp_path / "default"))
    directory.mkdir()
    main.write_text(f"conf-dir={directory}/,*.conf\ndhcp-leasefile=/a\n")
    own = directory / "office.conf"
    own.write_text("an-old-mistake")
    (directory / "office.conf.dpkg-old").write_text("ignored")
    included = tmp_path / "included"

    assert problems("dnsmasq", {own: f"conf-file={included}", included: "cache-size=9"}) == []
    assert problems("dnsmasq", {own: "dhcp-leasefile=/b"})
    (problem,) = problems("dnsmasq", {own: f"conf-file={included}", included: "\nmistake"})
    assert f"{included}, line 2" in problem

    own.write_text("cache-size=9")
    renamed = {directory / "renamed.conf": "cache-size=9"}
    assert problems("dnsmasq", renamed)
    assert problems("dnsmasq", renamed, deleted=[str(own)]) == []
    (problem,) = problems("dnsmasq", {main: f"conf-file={own}"}, deleted=[str(own)])
    assert f"{main}, line 1: {own} does not exist" in problem

    main.write_text("")
    forgotten = directory / "office.conf.bak"
    forgotten.write_text("\n\nmistake")
    (problem,) = problems("dnsmasq", {own: "cache-size=9"})
    assert f"{forgotten}, line 3" in problem
    assert f"line 3 of {forgotten}" in Path(problem.split()[-1]).read_text()

    forgotten.unlink()
    (directory / "link.conf").symlink_to(own)
    assert problems("dnsmasq", {own: "cache-size=8"}) == []
    (problem,) = problems("dnsmasq", {own: "\ufeffcache-size=8"})
    assert "byte order mark" in problem


@pytest.mark.long
def test_radvd_checks_a_file_without_its_interface(tmp_path, monkeypatch):
    shell(f"dpkg -x {sys.prefix}/programs/radvd_*.deb {tmp_path}/radvd")
    monkeypatch.setattr(commands, "PATH", f"{tmp_path}/radvd/usr/sbin")
    text = "interface hv1-lan {\nAdvSendAdvert on;\nprefix 2001:db8::/64 {};\n};\n"
    assert problems("radvd", {"/etc/radvd.conf": text}) == []
    (problem,) = problems("radvd", {"/etc/radvd.conf": text.replace(" on", " yes")})
    assert "/etc/radvd.conf, line 2" in problem

"""Test that a gateway gets its line's name servers, and that a lack of servers is reported."""

import asyncio
import os
import stat
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.features.providers.plan import LinePlanner
from hafw.features.services import dnsmasq_file, name_servers
from hafw.features.services.name_servers import NameServers, write_resolv_conf
from hafw.features.uplinks.line_state import LineState
from hafw.runtime.faults import FaultSource
from tests.support.config_edits import edited
from tests.support.dnsmasq_files import use_directory

DNSMASQ = {"services.dns": {"unit": "dnsmasq"}}
DHCP = {"providers.isp": {"segment": "wan", "dhcp": True}}
FIXED = {"providers.isp": {"segment": "wan", "address": "198.19.0.2/24", "router": "198.19.0.1"}}
UP = LineState("hp-isp", name_servers=(ip_address("198.19.0.53"),))
OUTSIDE = "nameserver 198.19.9.9\n"


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    """Return a gateway's files, and `start`, which makes its component."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "hafw"))
    made = SimpleNamespace(
        options=use_directory(monkeypatch, tmp_path),
        system=tmp_path / "resolv.conf",
        resolved=tmp_path / "resolved.conf",
        resolvconf=tmp_path / "resolvconf",
        lines_file=NodePaths("gw1").resolv_conf,
        lines={},
        faults=[[]],
        commands=[],
    )
    for module in (dnsmasq_file, name_servers):
        monkeypatch.setattr(module, "RESOLV_CONF", str(made.system))
    monkeypatch.setattr(dnsmasq_file, "RESOLVCONF_PROGRAM", str(made.resolvconf))
    monkeypatch.setattr(dnsmasq_file, "RESOLVCONF_FILE", str(tmp_path / "missing"))
    monkeypatch.setattr(name_servers, "RESOLVED_FILE", str(made.resolved))
    monkeypatch.setattr(name_servers, "has_systemd", lambda: True)
    monkeypatch.setattr(name_servers, "BOOT_S", 0)

    async def attempt(_self, argv):
        made.commands.append(argv[1])

    def start(*edits):
        faults = FaultSource(made.faults.append)
        log = structlog.get_logger()
        return NameServers(edited(*edits), NodePaths("gw1"), lambda: made.lines, set, faults, log)

    monkeypatch.setattr(name_servers.ServiceCommands, "attempt", attempt)
    made.start = start
    return made


def codes(component):
    asyncio.run(component.reconcile())
    return [condition.code for condition in component.conditions()]


@pytest.mark.parametrize(
    "text",
    [
        None,
        "",
        "# nameserver 198.19.9.9\n",
        "nameserver 192.0.2.254\n",
        "nameserver 127.0.0.1\nnameserver 2001:db8:1::fe\n",
        "nameserver 127.0.0.53\n",
    ],
)
def test_dnsmasq_without_a_server_is_a_soft_fault_until_the_file_has_one(gateway, text):
    if text is not None:
        gateway.system.write_text(text)
    component = gateway.start(DNSMASQ)
    assert codes(component) == ["no_name_server"]
    assert [fault.soft for fault in gateway.faults[-1]] == [True]
    gateway.system.write_text(OUTSIDE)
    assert codes(component) == []
    assert gateway.faults[-1] == []


@pytest.mark.parametrize(
    ("options", "needs_file"),
    [
        ("server=198.19.9.9", False),
        ("server=/#/198.19.9.9", False),
        ("no-resolv", False),
        ("port=0", False),
        ("server=/example.org/198.19.9.9\nlocal=/home.arpa/", True),
    ],
)
def test_dnsmasqs_own_options_can_replace_the_file(gateway, options, needs_file):
    Path(gateway.options).write_text(options)
    assert bool(codes(gateway.start(DNSMASQ))) == needs_file


def test_the_servers_behind_resolved_count_unless_dnsmasq_reads_another_file(gateway):
    gateway.system.write_text("nameserver 127.0.0.53\n")
    gateway.resolved.write_text(OUTSIDE)
    component = gateway.start(DNSMASQ)
    assert codes(component) == []
    gateway.resolvconf.touch()
    assert codes(component) == ["no_name_server"]


def test_a_useless_file_becomes_a_link_to_the_lines_servers(gateway):
    gateway.system.write_text("nameserver 192.0.2.254\n")
    component = gateway.start(DNSMASQ, DHCP)
    assert codes(component) == []  # The line's own failure is the cause.
    gateway.lines = {"isp": UP}
    component.woken = True
    assert codes(component) == []
    assert gateway.system.read_text() == "nameserver 198.19.0.53\n"
    assert Path(f"{gateway.system}.before-hafw").read_text() == "nameserver 192.0.2.254\n"
    assert gateway.commands == ["try-restart"]


def test_the_operators_own_servers_stay(gateway):
    gateway.system.write_text(OUTSIDE)
    gateway.lines = {"isp": UP}
    assert codes(gateway.start(DNSMASQ, DHCP)) == []
    assert gateway.system.read_text() == OUTSIDE


@pytest.mark.parametrize("failure", [{"why_down": "no carrier"}, {"stalled": frozenset({4})}])
def test_the_first_providers_servers_give_way_when_its_line_fails(gateway, failure):
    gateway.system.write_text("nameserver 198.19.0.53\n")
    gateway.lines = {"isp": UP}
    codes(gateway.start(DNSMASQ, DHCP))
    assert not gateway.system.is_symlink()
    second = {f"nodes.{node}.segments.modem": {"device": "wan1"} for node in ("gw1", "gw2")}
    second["providers.lte"] = {"segment": "modem", "dhcp": True}
    gateway.lines["lte"] = LineState("hp-lte", name_servers=(ip_address("198.19.1.53"),))
    component = gateway.start(DNSMASQ, DHCP, second)
    codes(component)
    assert gateway.system.read_text() == "nameserver 198.19.0.53\n"
    gateway.lines["isp"] = LineState("hp-isp", name_servers=UP.name_servers, **failure)
    codes(component)
    assert gateway.system.read_text() == "nameserver 198.19.1.53\n"


def test_a_line_that_sends_no_servers_is_reported(gateway):
    gateway.lines = {"isp": LineState("hp-isp")}
    assert codes(gateway.start(DNSMASQ, DHCP)) == ["no_name_server"]


def test_the_servers_of_a_former_line_are_reported_before_a_reboot_loses_them(gateway):
    gateway.lines_file.write_text(OUTSIDE)
    gateway.system.symlink_to(gateway.lines_file)
    assert codes(gateway.start(FIXED)) == ["name_servers_outdated"]
    assert codes(gateway.start(FIXED, {"providers.isp.name_servers": ["198.19.0.53"]})) == []


def test_a_fixed_line_has_the_servers_of_cluster_yaml():
    config = edited(FIXED, {"providers.isp.name_servers": ["198.19.0.53"]})
    plan = LinePlanner(config, "gw1", "isp").plan({}, [], [], has_session=False, now=0)
    assert plan.name_servers == ["198.19.0.53"]


def test_the_file_is_readable_when_it_appears_whatever_the_umask(tmp_path, monkeypatch):
    modes = []

    def replace(source, target, real=os.replace):
        modes.append(stat.S_IMODE(source.stat().st_mode))
        real(source, target)

    monkeypatch.setattr(os, "replace", replace)
    umask = os.umask(0o077)
    try:
        write_resolv_conf(tmp_path / "resolv.conf", "nameserver 192.0.2.53\n")
    finally:
        os.umask(umask)
    assert modes == [0o644]
    assert (tmp_path / "resolv.conf").read_text() == "nameserver 192.0.2.53\n"


@pytest.mark.parametrize(
    ("options", "servers"),
    [
        ("server=/corp/198.19.1.1\n", {"198.19.9.9"}),
        ("server=198.19.1.1\nserver=192.0.2.254\n", {"198.19.1.1", "198.19.9.9"}),
        ("no-resolv\nserver=198.19.1.1\n", {"198.19.1.1"}),
        ("server=dns.example.org\n", set()),
        ("servers-file=/nonexistent\n", set()),
    ],
)
def test_servers_for_all_names_are_watched_if_all_are_known(gateway, options, servers):
    gateway.system.write_text(OUTSIDE)
    gateway.options.write_text(options)
    component = gateway.start(DNSMASQ)
    assert codes(component) == []
    assert {str(server.address) for server in component.upstream} == servers

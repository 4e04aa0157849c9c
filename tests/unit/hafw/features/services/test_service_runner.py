"""Test the key `services`, and its checks, reloads and faults with real commands."""

import asyncio

import pytest
import structlog
from pydantic import ValidationError

from hafw.base.paths import NodePaths
from hafw.config.changes import compare_configs
from hafw.config.on_role_file import without_commands
from hafw.features.services import checking, runner, systemd
from hafw.features.services.checking import check_services
from hafw.features.services.components import ServiceMonitor
from hafw.features.services.runner import ManagedService, ServiceRunner
from hafw.node.web.redaction import Redactor
from hafw.runtime.faults import FaultSource
from tests.support.config_edits import SECOND, edited

PATHS = NodePaths("gw1")


@pytest.fixture(autouse=True)
def _machine_without_systemd(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(runner, "has_systemd", lambda: False)
    monkeypatch.setattr(checking, "has_systemd", lambda: False)
    monkeypatch.setattr(runner, "STEP_S", 0.001)
    PATHS.run.mkdir()


def config_with(**settings):
    return edited({"services.app": {"files": ["/etc/app"], **settings}})


def load(config, content=b"1"):
    """Return the service of a new hafwd that has loaded a file, and the errors."""
    made = ServiceRunner(config, PATHS)
    return made.services["app"], asyncio.run(made.load({"/etc/app": content}))


def poll(service, times=1):
    for _ in range(times):
        asyncio.run(service.poll())
    return service.failure


@pytest.mark.parametrize(
    ("service", "words"),
    [
        ({}, "needs a `unit`"),
        ({"unit": "--now"}, "name of a systemd service"),
        ({"unit": "a\nb"}, "name of a systemd service"),
        ({"unit": "a.timer"}, "name of a systemd service"),
        ({"unit": "hafwd"}, "own units"),
        ({"unit": "wg-quick@wg1"}, "/etc/wireguard/wg1.conf"),
        ({"unit": "dnsmasq"}, "needs a `group`"),
        ({"unit": "a", "group": "third"}, "no group is named"),
        ({"unit": "a", "check": "a\0"}, "NUL"),
        ({"files": ["a.conf"]}, "absolute"),
        ({"files": ["/etc/dnsmasq.d/*"]}, "one file"),
        ({"files": ["/etc/../proc/a"]}, "without //"),
        ({"files": ["/etc/hafw/gw1/sync.key"]}, "own files"),
        ({"files": ["/etc/a", "/etc/a"]}, "already in"),
    ],
)
def test_a_bad_declaration_is_refused(service, words):
    with pytest.raises(ValidationError, match=words):
        edited({"groups.second": SECOND, "services.app": service})


@pytest.mark.parametrize("key", ["check", "reload", "status"])
def test_commands_reach_neither_the_witness_nor_a_diff(key):
    config = config_with(**{key: "login hunter2"})
    assert "services" not in without_commands(config).model_dump()
    assert "hunter2" not in str(compare_configs(config_with(), config))
    assert "hunter2" not in Redactor().format("app", {key: "login hunter2"})


def test_a_check_reads_the_new_file_and_its_output_stays_private():
    config = config_with(check='cat "$HAFW_FILE" >&2; grep -q good "$HAFW_ROOT/etc/app"')
    assert asyncio.run(check_services(config, PATHS, {"/etc/app": b"good"})) == []
    (problem,) = asyncio.run(check_services(config, PATHS, {"/etc/app": b"hunter2"}))
    (output,) = (PATHS.run / "units").iterdir()
    assert "hunter2" not in problem
    assert str(output) in problem
    assert (output.read_text(), output.stat().st_mode & 0o777) == ("hunter2", 0o600)


def test_a_unit_without_systemd_needs_a_reload_command():
    assert asyncio.run(check_services(config_with(unit="app"), PATHS, {}))
    assert not asyncio.run(check_services(config_with(unit="app", reload="true"), PATHS, {}))


def test_a_flaw_that_is_in_force_holds_up_every_change_of_a_tunnel_but_a_revocation():
    path = "/etc/wireguard/wg0.conf"
    config = config_with(unit="wg-quick@wg0", files=[path])
    interface = f"[Interface]\nPrivateKey = {'A' * 43}=\n"
    flaws = "DNS = 10.8.0.2\nPostUp = iptables -A FORWARD -j ACCEPT\n"
    peer = f"[Peer]\nPublicKey = {'E' * 43}=\n"

    def is_refused(old, new):
        contents = {path: new.encode()}
        return bool(asyncio.run(check_services(config, PATHS, contents, (), {path: old.encode()})))

    assert not is_refused(interface + flaws + peer, interface + flaws)
    assert is_refused(interface + flaws, interface + flaws + peer)
    assert is_refused(interface + peer, interface + flaws)
    assert is_refused(interface + flaws + peer, interface + flaws.partition("\n")[2])


def test_only_a_change_reloads_even_after_hafwd_is_replaced(tmp_path):
    config = config_with(reload=f"printf x >>{tmp_path}/reloads")
    for content, reloads in ((b"1", "x"), (b"1", "x"), (b"2", "xx"), (b"1", "xxx")):
        assert load(config, content)[1] == {}
        assert (tmp_path / "reloads").read_text() == reloads
    asyncio.run(ServiceRunner(config, PATHS).load({"/etc/app": b"1"}, ["/etc/app"]))
    assert (tmp_path / "reloads").read_text() == "xxxx"


@pytest.mark.parametrize("commands", [{"reload": "sleep 60"}, {"status": "false"}])
def test_a_service_that_does_not_get_ready_fails_its_load(commands):
    assert "0.1 s" in load(config_with(timeout_s=0.1, **commands))[1]["app"]


def test_a_failed_reload_is_remembered_and_repeated(tmp_path):
    config = config_with(reload=f"test -e {tmp_path}/repaired")
    assert load(config)[1].keys() == {"app"}
    (tmp_path / "repaired").touch()
    service, errors = load(config)
    assert errors.keys() == {"app"}
    assert service.failure
    assert not poll(service)


@pytest.mark.parametrize("weight", [0, 30])
def test_a_failure_is_a_condition_and_a_soft_fault(tmp_path, weight):
    config = config_with(reload="true", status=f"test ! -e {tmp_path}/broken", weight=weight)
    made = ServiceRunner(config, PATHS)
    reports = [[]]
    monitor = ServiceMonitor(config, made, FaultSource(reports.append), structlog.get_logger())

    def state():
        codes = [condition.code for condition in monitor.conditions()]
        return codes, [(fault.weight, fault.soft) for fault in reports[-1]]

    failed = (["service_failed"], [(weight, True)] if weight else [])
    assert state() == failed
    asyncio.run(made.load({}))
    (tmp_path / "broken").touch()
    poll(made.services["app"])
    assert state() == ([], [])
    poll(made.services["app"])
    assert state() == failed


def test_a_backup_remembers_a_failure_until_the_files_change(monkeypatch):
    config = config_with(run_on="active", reload="false")
    monkeypatch.setattr(ManagedService, "_term", lambda _: 7)
    service, _ = load(config)
    monkeypatch.setattr(ManagedService, "_term", lambda _: 0)
    assert poll(service, 3)
    assert not poll(load(config, b"2")[0], 3)


def test_a_backup_keeps_checking_the_installed_files(tmp_path, monkeypatch):
    monkeypatch.setattr(ManagedService, "_term", lambda _: 0)
    monkeypatch.setattr(runner, "STANDBY_CHECK_S", 0)
    check = f"test ! -e {tmp_path}/broken"
    service, _ = load(config_with(run_on="active", check=check, status="false"))
    assert not poll(service, 2)
    (tmp_path / "broken").touch()
    assert poll(service, 2)


def test_a_backup_checks_the_revision_and_not_a_draft(tmp_path, monkeypatch):
    monkeypatch.setattr(ManagedService, "_term", lambda _: 0)
    monkeypatch.setattr(runner, "STANDBY_CHECK_S", 0)
    file = tmp_path / "app.conf"
    file.write_text("mistake")
    check = '! grep mistake "$HAFW_FILE"'
    config = config_with(files=[str(file)], run_on="active", check=check, status="false")
    made = ServiceRunner(config, PATHS)
    assert not asyncio.run(made.load({str(file): b"good"}))
    assert not poll(made.services["app"], 2)
    file.write_text("good")
    assert asyncio.run(made.load({str(file): b"mistake"}))


def test_drop_ins_are_written_once_and_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "UNIT_DIRECTORY", tmp_path)
    files = systemd.drop_ins(config_with(unit="radvd"), "gw1", {})
    assert {file.parent.stem for file in files} == {"radvd.service", "hafw-active@main.target"}
    assert systemd.write_drop_ins(files)
    assert not systemd.write_drop_ins(files)
    assert systemd.following_units() == {"radvd.service"}
    own = tmp_path / "radvd.service.d/override.conf"
    own.touch()
    everywhere = config_with(unit="radvd", run_on="all")
    assert systemd.write_drop_ins(systemd.drop_ins(everywhere, "gw1", {}))
    assert systemd.following_units() == set()
    assert systemd.write_drop_ins(systemd.drop_ins(config_with(), "gw1", {}))
    assert list(tmp_path.glob("*.d/*")) == [own]

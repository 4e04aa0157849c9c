"""Test what `hafwctl setup` asks and writes for a gateway behind a provider's modem."""

import re
from dataclasses import replace
from ipaddress import ip_address

import click
import pytest
from ruamel.yaml import YAML

from hafw.base.errors import RefusedError
from hafw.cli import setup_command, setup_handover
from hafw.cli.main import main
from hafw.cli.setup_prompter import Prompter
from hafw.cli.setup_provider import LineFlags
from hafw.cli.setup_questions import plan_from_config
from hafw.config.changes import compare_configs
from hafw.config.load import read_cluster
from hafw.features.providers import requirements
from hafw.features.providers.system_clients import PortUse
from hafw.kernel.device_list import DeviceState
from hafw.revisions import switch
from hafw.tools.setup import discovery, vrid
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.node_files import check_texts
from hafw.tools.setup.plan import FoundDevice, FoundPort
from hafw.tools.setup.templates import cluster_text, policy_text
from tests.unit.hafw.tools.setup.test_setup_plan import at_terminal, machine, planned

CARD = "52:54:00:00:00:01"
LAN = {"eth1": "192.0.2.1/24"}
LEASED = replace(
    machine({"eth0": "198.51.100.77/24", **LAN}),
    ports=(FoundPort("eth0", CARD, uses_dhcp=True), FoundPort("eth1")),
)
BARE = replace(
    machine(LAN, wan=None, router=""),
    ports=(FoundPort("eth1"), FoundPort("eth2"), FoundPort("eth0", CARD, has_carrier=True)),
)
NODES = {
    "name": "office",
    "node": "gw1",
    "gateways": ("gw2=192.0.2.2",),
    "witness": "wit=192.0.2.9",
    "vips": ("192.0.2.254",),
    "ssh_from": ("192.0.2.0/24",),
}


@pytest.fixture(autouse=True)
def own_directories(tmp_path, monkeypatch):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))


def line_plan(here=LEASED, **line):
    return planned(of=here, vips=("192.0.2.254",), line=LineFlags(**line))


def written(plan):
    report = check_texts(cluster_text(plan), policy_text(plan))
    assert (report.warnings, report.also.warnings) == ([], [])
    return read_cluster(cluster_text(plan))


def test_a_lease_becomes_a_provider_without_any_plumbing():
    plan = line_plan()
    config = written(plan)
    line = config.providers["isp"]
    assert (line.dhcp, line.mac, line.delegate) == (True, CARD, {"lan": 0})
    assert [config.nodes[name].segments["wan"].addresses for name in ("gw1", "gw2")] == [[], []]
    for key in ("routes", "may_differ", "own_next_hop", "quiet_segments", "198.51.100"):
        assert key not in cluster_text(plan)
    assert "wan: [isp]" in policy_text(plan)
    assert "masquerade" in policy_text(plan)


def test_a_script_that_gives_a_vip_in_the_leased_network_gets_what_it_always_got():
    config = written(planned(of=LEASED))
    assert not config.providers
    assert config.groups["main"].vips["wan"] == [ip_address("198.51.100.10")]


def test_enter_accepts_every_proposal():
    plan, _ = at_terminal([""] * 12, LEASED, node="gw1")
    assert written(plan).providers["isp"].mac == CARD


def test_a_line_can_be_added_below_each_section():
    plan = replace(line_plan(), spare_mac=True)
    policy = policy_text(plan).replace("\n# From here", "\n  guest: []\n# From here")
    assert list(YAML().load(policy)["zones"]) == ["lan", "wan", "guest"]
    assert not re.findall(r"(?m)^\w+: \{", cluster_text(plan) + policy)


def test_a_wrong_answer_is_asked_again():
    typed = ["", "cable", "DHCP", "01:00:5e:00:00:01", "AA-00-00-00-00-07", "n"]
    plan, _ = at_terminal(typed, BARE, **NODES)
    config = written(plan)
    assert config.nodes["gw1"].segments["wan"].device == "eth0"
    assert (config.line_mac("isp"), config.providers["isp"].delegate) == ("aa:00:00:00:00:07", {})


def test_the_operator_can_name_another_port():
    plan, _ = at_terminal(["n", "", "eth2", "", "", "", ""], BARE, **NODES)
    assert written(plan).nodes["gw1"].segments["wan"].device == "eth2"


def test_the_password_is_neither_shown_nor_in_cluster_yaml():
    plan, output = at_terminal(["", "pppoe", 'a"b#1@isp: x', "se cret", ""], BARE, **NODES)
    assert written(plan).providers["isp"].pppoe.user == 'a"b#1@isp: x'
    assert plan.password == "se cret"
    assert "se cret" not in output + cluster_text(plan) + repr(plan)


def test_two_customers_get_different_macs():
    first, second = (line_plan(BARE, kind="dhcp").lines["isp"].mac for _ in range(2))
    assert first != second
    assert int(first[:2], 16) & 3 == 2


@pytest.mark.parametrize(("length", "kind"), [(30, None), (24, "fixed")])
def test_the_only_address_becomes_a_fixed_line(length, kind):
    here = machine({"eth0": f"198.51.100.2/{length}", **LAN})
    line = written(line_plan(here, kind=kind)).providers["isp"]
    assert (str(line.address), str(line.router)) == (f"198.51.100.2/{length}", "198.51.100.1")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({}, "--provider dhcp"),
        ({"kind": "pppoe"}, "--pppoe-user NAME --pppoe-password-file FILE"),
        ({"kind": "fixed"}, "--provider-address ADDRESS/LENGTH --provider-router ADDRESS"),
        ({"kind": "dhcp", "user": "me"}, "need --provider pppoe"),
        ({"address": "198.51.100.2"}, "with its length"),
        ({"kind": "dhcp", "mac": "old"}, "neither the MAC of one host"),
        ({"kind": "none"}, "eth0 has no address"),
    ],
)
def test_a_missing_or_wrong_flag_is_explained(flags, message):
    with pytest.raises((click.UsageError, RefusedError), match=message):
        planned(of=BARE, **NODES, segments=("lan=eth1", "wan=eth0"), line=LineFlags(**flags))


def adapted(lan, *free_ports):
    here = machine({lan: "192.0.2.2/24"})
    configured = [*here.devices, *(FoundDevice(port.device, ()) for port in free_ports)]
    text, _ = adapt_cluster(cluster_text(line_plan()), "gw2", here.devices, configured, free_ports)
    return read_cluster(text).nodes["gw2"].segments["wan"].device


def test_the_second_gateways_port_is_found_without_an_address():
    assert adapted("eth1", FoundPort("eth0"), FoundPort("eth2", has_carrier=True)) == "eth0"
    assert adapted("eth0", FoundPort("eth0", uses_dhcp=True), FoundPort("eth1")) == "eth1"
    assert adapted("ens1", FoundPort("ens2"), FoundPort("ens3", has_carrier=True)) == "ens3"
    with pytest.raises(RefusedError, match=r"unclear which port .* ens2, ens3"):
        adapted("ens1", FoundPort("ens2"), FoundPort("ens3"))
    with pytest.raises(RefusedError, match="this machine has none"):
        adapted("eth0")


def test_a_cluster_yaml_with_a_provider_gets_the_same_first_policy():
    plan = line_plan()
    proposed = plan_from_config(written(plan), "gw1", BARE, Prompter(by_terminal=False))
    assert policy_text(proposed) == policy_text(plan)


def test_an_apply_does_not_list_the_derived_entries(tmp_path):
    (tmp_path / "password").write_text("secret\n")
    dhcp = written(line_plan(delegates=False))
    pppoe = written(line_plan(user="me", password_file=tmp_path / "password", mac="card"))
    paths = {change.path for change in compare_configs(dhcp, pppoe)}
    assert paths == {f"providers.isp.{key}" for key in ("dhcp", "pppoe", "delegate.lan")}
    fixed = written(planned(of=LEASED, vrid=dhcp.groups["main"].vrid))
    paths = {change.path for change in compare_configs(fixed, dhcp)}
    ports = {f"nodes.{name}.segments.wan.addresses" for name in ("gw1", "gw2")}
    assert paths == {"providers.isp", "groups.main.vips.wan", *ports}


def test_an_apply_needs_the_programs_but_not_a_port_that_is_up(monkeypatch):
    fixed = written(
        planned(of=LEASED, segments=("lan=eth1",), links=("eth1",), vips=("192.0.2.254",))
    )
    dhcp = written(line_plan())
    port = DeviceState("eth0", 2, False, CARD, "", "", 0)
    assert switch.new_interface_problems(fixed, dhcp, "gw1", [port]) == []
    monkeypatch.setattr(switch, "missing_programs", lambda _provider: ["radvd"])
    (problem,) = switch.new_program_problems(fixed, dhcp, "gw1")
    assert "apt-get install radvd" in problem
    assert switch.new_program_problems(dhcp, dhcp, "gw1") == []


@pytest.fixture
def setup(monkeypatch, capsys):
    """Return a function that runs setup on BARE, and returns the exit code and the messages."""
    monkeypatch.setattr(discovery, "read_machine", lambda: BARE)
    monkeypatch.setattr(setup_command, "require_root", lambda: None)
    monkeypatch.setattr(vrid, "listen_for_vrids", lambda _devices: frozenset())
    monkeypatch.setattr(requirements, "missing_programs", lambda _provider: [])
    monkeypatch.setattr(requirements, "_has_pppoe", lambda: True)
    nodes = ["--node", "gw1", "--gateway", "gw2", "--witness", "wit", "--vip", "192.0.2.254"]

    def run(*words):
        with pytest.raises(SystemExit) as ended:
            main(["setup", "--yes", "--no-start", "--by-hand", *nodes, *words])
        return ended.value.code, capsys.readouterr().err

    return run


def test_the_password_is_private_and_a_second_run_keeps_the_mac(setup, tmp_path):
    (tmp_path / "password").write_text("secret\n")
    words = "--pppoe-user", "me", "--pppoe-password-file", str(tmp_path / "password")
    for _ in range(2):
        code, output = setup(*words)
        assert code == 0, output
    stored = tmp_path / "etc/isp.secret"
    assert (stored.read_text(), stored.stat().st_mode & 0o777) == ("secret\n", 0o600)


def test_missing_programs_are_named_before_anything_changes(setup, tmp_path, monkeypatch):
    monkeypatch.setattr(requirements, "missing_programs", lambda _: ["dhcpcd-base", "radvd"])
    code, output = setup("--provider", "dhcp")
    assert code != 0
    assert "apt-get install dhcpcd-base radvd" in output
    assert not (tmp_path / "etc").exists()


@pytest.mark.parametrize(
    ("starts", "has_login", "needs_person", "is_run"),
    [
        (True, False, False, True),
        (False, False, False, False),
        (True, True, False, False),
        (True, False, True, False),
    ],
)
def test_setup_frees_the_port_unless_that_could_lock_somebody_out(
    tmp_path, monkeypatch, capsys, starts, has_login, needs_person, is_run
):
    done = tmp_path / "done"
    use = PortUse("ifupdown configures eth0", [f"touch {done}"], needs_person=needs_person)
    polls = [[use]] * 5

    def uses(*_):
        return polls.pop() if polls and not done.exists() else []

    monkeypatch.setattr(setup_handover, "provider_port_uses", uses)
    monkeypatch.setattr(setup_handover, "_has_login_on_ports", lambda *_: has_login)
    monkeypatch.setattr(setup_handover, "POLL_S", 0)
    setup_handover.hand_over_ports(cluster_text(line_plan()), "gw1", starts=starts)
    shown = capsys.readouterr().err
    assert done.exists() == is_run
    assert shown.count(f"touch {done}") == 1
    assert ("waiting until" in shown) == (starts and not is_run)
    assert ("port is free" in shown) == starts


def test_the_interfaces_of_a_running_line_are_not_proposed():
    names = "eth0", "hp-isp", "hb-isp"
    devices = [DeviceState(name, 2, True, CARD, "", "", 0) for name in names]
    assert [device.name for device in devices if discovery._could_be_segment(device)] == ["eth0"]

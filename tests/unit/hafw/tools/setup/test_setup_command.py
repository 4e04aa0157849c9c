"""Test `hafwctl setup` from the command line up to the files that it writes."""

import os
from ipaddress import ip_address, ip_interface

import pytest

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.cli import setup_command, setup_prepare
from hafw.cli.main import main
from hafw.config.load import read_cluster
from hafw.ledger.cluster_text import starting_text
from hafw.tools.doctor.findings import Finding
from hafw.tools.setup import discovery, vrid
from hafw.tools.setup.plan import FoundDevice, MachineInventory

DEVICES = {"eth0": "198.51.100.1/24", "eth1": "192.0.2.1/24", "sync0": "10.99.0.1/24"}
PLAN = ("--node", "gw1", "--gateway", "gw2", "--witness", "wit",
        "--vip", "198.51.100.10", "--vip", "192.0.2.254")  # fmt: skip


@pytest.fixture
def heard(monkeypatch):
    """Return the set of VRIDs that setup hears on the segments, which a test may change."""
    found: set[int] = set()
    monkeypatch.setattr(vrid, "listen_for_vrids", lambda _devices: frozenset(found))
    return found


@pytest.fixture
def setup(tmp_path, monkeypatch, capsys, heard):
    """Return a function that runs setup on a machine without a default route.

    The function returns the exit code and the output.
    """
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    found = tuple(FoundDevice(name, (ip_interface(at),)) for name, at in DEVICES.items())
    monkeypatch.setattr(discovery, "read_machine", lambda: MachineInventory(found))
    monkeypatch.setattr(setup_command, "require_root", lambda: None)

    def run(*words):
        with pytest.raises(SystemExit) as ended:
            main(["setup", "--yes", "--no-start", "--by-hand", *words])
        return ended.value.code, capsys.readouterr().err

    return run


def test_it_says_that_nothing_is_forwarded_and_which_lines_to_add(setup, tmp_path):
    code, said = setup(*PLAN)
    assert code == 0
    assert "NOTHING IS FORWARDED YET" in said
    assert "  - {from: lan, to: eth1, action: accept}" in said
    assert f"hafwctl config apply {tmp_path}/etc/policy.yaml" in said


@pytest.mark.parametrize("lacking", ["BTF", "memfd_create"])
def test_an_unsuitable_machine_is_refused_in_one_line(setup, tmp_path, monkeypatch, lacking):
    if lacking == "BTF":
        monkeypatch.setattr("cluster.gate.own_packets._BTF", tmp_path / "absent")
    else:
        monkeypatch.delattr("os.memfd_create")
    code, output = setup(*PLAN)
    assert code != 0
    (line,) = output.splitlines()
    assert lacking in line
    assert not (tmp_path / "etc").exists()


def test_a_segment_called_wan_is_the_way_out(setup, tmp_path):
    code, said = setup(*PLAN, "--segment", "lan=eth1", "--segment", "wan=eth0")
    assert (code, "NOTHING" in said) == (0, False)
    assert "to: wan, action: accept" in (tmp_path / "etc/policy.yaml").read_text()


def test_an_imported_cluster_gets_a_first_policy(setup, tmp_path):
    assert setup(*PLAN, "--segment", "lan=eth1", "--segment", "wan=eth0")[0] == 0
    policy = tmp_path / "etc/policy.yaml"
    proposed = policy.read_text()
    policy.unlink()
    code, said = setup("--node", "gw1")
    assert (code, "policy.yaml is not there yet" in said) == (0, True)
    assert policy.read_text() == proposed


def test_a_draft_after_setup_is_neither_started_nor_packed(setup, tmp_path):
    assert setup(*PLAN)[0] == 0
    files = [tmp_path / "etc/cluster.yaml", tmp_path / "etc/policy.yaml"]
    written = [file.read_text() for file in files]
    for file in files:
        file.write_text(f"{file.read_text()}# A draft.\n")
    assert starting_text(NodePaths("gw1"), files[0]) == written[0]
    packed = setup_command.stored_files()
    assert [packed.cluster, packed.policy] == written


@pytest.mark.parametrize(
    ("flags", "command", "code", "is_changed"),
    [
        ((), "touch", 0, os.geteuid() == 0),
        (("--no-prepare",), "touch", 0, False),
        (("--prepare",), "touch", 0, True),
        (("--prepare",), "false", 1, False),
    ],
)
def test_yes_prepares_the_machine_unless_no_prepare_is_given(
    setup, tmp_path, monkeypatch, flags, command, code, is_changed
):
    setting = tmp_path / "setting"

    def check():
        if not setting.exists():
            yield Finding("chrony", "a wrong setting", [f"{command} {setting}"])

    monkeypatch.setattr(setup_prepare, "node_checks", lambda _examined: {"a setting": check})
    ended, said = setup(*PLAN, *flags)
    assert (ended, setting.exists()) == (code, is_changed)
    assert f"    {command} {setting}\n" in said
    assert "Run these here" in said, "setup goes on in every case"


def written_vrid(tmp_path):
    return read_cluster((tmp_path / "etc/cluster.yaml").read_text()).groups["main"].vrid


def test_it_proposes_a_vrid_that_it_does_not_hear_and_keeps_it(setup, heard, tmp_path):
    assert setup(*PLAN)[0] == 0
    first = written_vrid(tmp_path)
    heard.add(first)
    assert (setup(*PLAN)[0], written_vrid(tmp_path)) == (0, first)
    assert setup(*PLAN, "--force")[0] == 0
    assert written_vrid(tmp_path) not in (first, 51)


def test_a_given_vrid_is_taken_with_a_warning_if_it_is_heard(setup, heard, tmp_path):
    heard.add(51)
    code, said = setup(*PLAN, "--vrid", "51")
    assert (code, written_vrid(tmp_path), "uses VRID 51" in said) == (0, 51, True)


def test_it_goes_on_with_a_warning_if_it_cannot_listen(setup, monkeypatch):
    def refuse(_devices):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(vrid, "listen_for_vrids", refuse)
    code, said = setup(*PLAN)
    assert (code, "Operation not permitted" in said) == (0, True)


def test_the_proposal_depends_on_the_vips_and_finds_the_last_free_vrid():
    proposals = {vrid.propose_vrid([ip_address(f"192.0.2.{n}")], ()) for n in range(50)}
    assert len(proposals) > 30
    assert vrid.propose_vrid([], range(2, 256)) == 1
    with pytest.raises(RefusedError):
        vrid.propose_vrid([], range(256))

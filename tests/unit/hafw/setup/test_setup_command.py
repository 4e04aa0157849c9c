"""Test `hafwctl setup` from the command line up to the files that it writes."""

from ipaddress import ip_interface

import pytest

from hafw.cli import setup_command
from hafw.cli.main import main
from hafw.setup import discovery
from hafw.setup.plan import FoundDevice, MachineInventory

DEVICES = {"eth0": "198.51.100.1/24", "eth1": "192.0.2.1/24", "sync0": "10.99.0.1/24"}
PLAN = ("--node", "gw1", "--gateway", "gw2", "--witness", "wit",
        "--vip", "198.51.100.10", "--vip", "192.0.2.254")  # fmt: skip


@pytest.fixture
def setup(tmp_path, monkeypatch, capsys):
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
    assert f"hafwctl policy apply {tmp_path}/etc/policy.yaml" in said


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

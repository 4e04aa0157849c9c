"""Test how `hafwctl setup` offers DHCP and DNS, and the dnsmasq file that it writes."""

import random
import re
from ipaddress import IPv4Network, ip_address
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from hafw.base.errors import RefusedError
from hafw.cli import setup_dhcp
from hafw.config.load import read_cluster
from hafw.features.services import dnsmasq_file
from hafw.features.services.dnsmasq_rules import dnsmasq_objections
from hafw.features.services.file_view import FileView
from hafw.tools.setup import dhcp
from hafw.tools.setup.node_files import check_texts
from hafw.tools.setup.templates import cluster_text, policy_text
from tests.unit.hafw.tools.setup.test_setup_provider import LEASED, line_plan

GUIDE = Path(__file__).parents[5] / "docs/operating/dhcp-dns.md"


@pytest.fixture(autouse=True)
def servers(tmp_path, monkeypatch):
    """Give the machine an unused dnsmasq, and return the other DHCP servers by interface."""
    found = {}
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path / "etc"))
    monkeypatch.setattr(dhcp, "find_dhcp_servers", lambda _devices: found)
    monkeypatch.setattr(setup_dhcp, "has_systemd", lambda: True)
    monkeypatch.setattr(setup_dhcp, "is_dnsmasq_installed", lambda: True)
    (tmp_path / "dnsmasq.d").mkdir()
    (tmp_path / "defaults").write_text(f"CONFIG_DIR={tmp_path}/dnsmasq.d\n")
    monkeypatch.setattr(setup_dhcp, "FILE", tmp_path / "dnsmasq.d/office.conf")
    monkeypatch.setattr(dnsmasq_file, "DIRECTORY", str(tmp_path / "dnsmasq.d"))
    monkeypatch.setattr(dnsmasq_file, "MAIN_FILE", str(tmp_path / "dnsmasq.conf"))
    monkeypatch.setattr(dnsmasq_file, "DEFAULTS_FILE", str(tmp_path / "defaults"))
    return found


def offered(typed="", wanted=None):
    """Return the plan and the output. Without `typed`, there is no terminal."""

    @click.command()
    def command():
        plan = setup_dhcp.offer_dhcp(line_plan(), LEASED, wanted, ask=bool(typed))
        setup_dhcp.FirstFile(list(plan.dhcp), ()).write(cluster_text(plan))
        return plan

    result = CliRunner().invoke(
        command, input=typed, standalone_mode=False, catch_exceptions=False
    )
    return result.return_value, result.output


def test_enter_writes_the_files_of_the_guide():
    plan, _ = offered("\n")
    shown = re.search(r"(?s)```ini\n#.*?\n(.*?)```", GUIDE.read_text())[1]
    assert setup_dhcp.FILE.read_text() == shown.replace(",2001:db8:1::fe", "")
    assert "{from: lan, to: self, services: [dhcp, dns], action: accept}" in policy_text(plan)
    report = check_texts(cluster_text(plan), policy_text(plan))
    assert (report.warnings, report.also.warnings) == ([], [])
    config = read_cluster(cluster_text(plan))
    assert dnsmasq_objections(config, "gw1", config.services["dns"], FileView()) == []


@pytest.mark.parametrize(("typed", "segments"), [("\n", ()), ("y\n", ("lan",))])
def test_enter_declines_if_another_server_answers(servers, typed, segments):
    servers["eth1"] = ip_address("192.0.2.77")
    plan, output = offered(typed)
    assert plan.dhcp == segments
    assert setup_dhcp.FILE.exists() == bool(segments)
    assert "192.0.2.77" in output


def test_enter_declines_if_the_search_fails(monkeypatch):
    def fail(_devices):
        raise OSError("eth1 is down")

    monkeypatch.setattr(dhcp, "find_dhcp_servers", fail)
    assert offered("\n")[0].dhcp == ()


def test_a_script_gets_dhcp_only_with_the_flag():
    plan, output = offered()
    assert (plan.dhcp, output) == ((), "")
    assert "services" not in cluster_text(plan)
    assert offered("\n", wanted=False)[0].dhcp == ()
    assert offered(wanted=True)[0].dhcp == ("lan",)


def test_a_missing_dnsmasq_can_be_installed_meanwhile_or_left_out(monkeypatch):
    monkeypatch.setattr(setup_dhcp, "is_dnsmasq_installed", lambda: False)
    with pytest.raises(RefusedError, match="apt-get install dnsmasq"):
        offered(wanted=True)
    with pytest.raises(RefusedError, match="apt-get install dnsmasq"):
        offered("\n" * 10)
    assert offered("\nn\n")[0].dhcp == ()
    assert not setup_dhcp.FILE.exists()
    monkeypatch.setattr(setup_dhcp, "is_dnsmasq_installed", [True, False].pop)
    assert offered("\n\n")[0].dhcp == ("lan",)


@pytest.mark.parametrize("name", ["dnsmasq.conf", "dnsmasq.d/lan", "dnsmasq.d/office.conf"])
def test_own_files_are_used_unchanged(tmp_path, name):
    own = "dhcp-range=192.0.2.20,192.0.2.30\n"
    (tmp_path / name).write_text(own)
    plan, _ = offered("\n")
    assert read_cluster(cluster_text(plan)).services["dns"].covers(str(tmp_path / name))
    assert (tmp_path / name).read_text() == own
    assert setup_dhcp.FILE.exists() == name.endswith("office.conf")


def test_the_range_avoids_an_address_that_a_joining_gateway_reports():
    cluster = cluster_text(line_plan())
    file = setup_dhcp.FirstFile(["lan"], ())
    file.write(cluster)
    file.write(cluster.replace("192.0.2.2/", "192.0.2.110/"))
    assert "dhcp-range=192.0.2.111,192.0.2.199," in setup_dhcp.FILE.read_text()


def test_a_range_has_only_free_host_addresses():
    rng = random.Random(1)
    for _ in range(500):
        network = IPv4Network((10 << 24, rng.randint(8, 30)))
        taken = {network[rng.randrange(network.num_addresses)] for _ in range(4)}
        ends = dhcp.propose_range(network, taken)
        assert ends or network.prefixlen > 28
        if ends:
            first, last = ends
            assert network[0] < first <= last < network[-1]
            assert int(last) - int(first) < dhcp.RANGE_MAX
            assert not any(first <= address <= last for address in taken)


@pytest.mark.parametrize(("program", "is_named"), [("resolvectl", True), ("openresolv", False)])
def test_the_file_names_resolv_conf_beside_systemd_resolved(
    tmp_path, monkeypatch, program, is_named
):
    (tmp_path / "resolvconf").symlink_to(program)
    monkeypatch.setattr(dhcp, "RESOLVCONF_PROGRAM", str(tmp_path / "resolvconf"))
    text = dhcp.dnsmasq_text(read_cluster(cluster_text(offered(wanted=True)[0])), ["lan"])
    assert ("\nresolv-file=/etc/resolv.conf\n" in text) == is_named

"""Test what `hafwctl setup` writes for a small office and on a virtual machine."""

from dataclasses import replace
from ipaddress import ip_network

import click
import pytest
from click.testing import CliRunner

from hafw.base.errors import RefusedError
from hafw.cli import setup_macs
from hafw.cli.setup_questions import (
    Prompter,
    SetupFlags,
    ask_about_surroundings,
    choose_quorum,
)
from hafw.config.load import read_cluster
from hafw.kernel.hypervisor import Hypervisor, detect_hypervisor
from hafw.tools.setup.adapt import adapt_cluster, with_own_mac
from hafw.tools.setup.discovery import on_link_networks
from hafw.tools.setup.node_files import check_texts, install_files, own_files
from hafw.tools.setup.templates import cluster_text, policy_text
from tests.unit.hafw.tools.setup.test_setup_plan import BOTH, at_terminal, machine, planned

TWO_PORTS = {"eth0": BOTH["eth0"], "eth1": BOTH["eth1"]}
ONE_ADDRESS = replace(
    machine({"eth0": "10.0.255.1/30", "eth1": "192.0.2.1/24"}),
    wan_networks=(ip_network("10.0.255.0/30"), ip_network("198.51.100.0/24")),
)
SHARED_LINK = {"segments": ("lan=eth1", "wan=eth0"), "links": ("eth1",)}
HYPERVISOR = Hypervisor("KVM", "turn off the MAC filter")


def written(plan):
    check_texts(cluster_text(plan), policy_text(plan))
    return read_cluster(cluster_text(plan))


@pytest.mark.parametrize("prefix", ["192.0.2.", "2001:db8:1::"])
@pytest.mark.parametrize(("cable", "link"), [({}, "sync0"), ({"eth2": "10.99.0.1/30"}, "sync1")])
def test_a_witness_on_the_lan_gets_a_link_there(prefix, cable, link):
    config = written(planned(TWO_PORTS | cable, witness=f"nas={prefix}5"))
    assert config.segment_links == {link: "lan"}
    assert list(config.nodes["nas"].links) == [link]
    addresses = [str(node.links[link].address.ip) for node in config.nodes.values()]
    assert addresses == [f"{prefix}1", f"{prefix}2", f"{prefix}5"]


def test_the_link_follows_the_segment_of_a_joining_gateway():
    real = machine({"ens1": "10.0.255.2/30", "ens2": "192.0.2.7/24"})
    text, _ = adapt_cluster(cluster_text(planned(of=ONE_ADDRESS)), "gw2", real.devices)
    link = read_cluster(text).nodes["gw2"].links["sync0"]
    assert (link.device, str(link.address)) == ("ens2", "192.0.2.7/24")


def test_a_link_does_not_open_ssh_to_its_segment():
    here = machine(TWO_PORTS, ssh=["198.51.100.99"])
    plan = planned(of=here, segments=("lan=eth1", "wan=eth0"), links=("eth0",))
    assert plan.ssh_from == (ip_network("198.51.100.99/32"),)


def test_the_only_public_address_is_asked_for_and_gets_a_route():
    plan, _ = at_terminal([""] * 7 + ["198.51.100.10"], ONE_ADDRESS, node="gw1")
    (route,) = written(plan).groups["main"].routes
    assert route.is_default
    assert (str(route.via), str(route.source)) == ("198.51.100.1", "198.51.100.10")
    assert not written(planned()).groups["main"].routes


def test_networks_behind_a_router_or_another_device_are_not_the_providers():
    lines = [
        "eth0 006433C6 00000000 0001 0 0 0 00FFFFFF",
        "eth0 007100CB 016433C6 0003 0 0 0 00FFFFFF",
        "eth1 000200C0 00000000 0001 0 0 0 00FFFFFF",
    ]
    assert on_link_networks(lines, "eth0") == (ip_network("198.51.100.0/24"),)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"vips": ("198.51.101.10",)}, "network is 198.51.100.0/24"),
        ({"vips": ("198.51.100.1",)}, "the provider's router"),
        ({"witness": "wit=192.0.3.5"}, "in no network"),
        ({"witness": "wit=192.0.2.5,192.0.2.6"}, "two addresses on lan"),
        ({"witness": None, "no_witness": True}, "need a network between them"),
        ({"witness": None, "no_witness": True, **SHARED_LINK}, "or use a witness"),
        ({"witness": "-", **SHARED_LINK}, "or use a witness"),
        ({"lease_ms": 1}, "from 40 to 60000 ms"),
        ({"own_mac": ("eth1",)}, "are lan, wan"),
    ],
)
def test_a_wrong_flag_is_explained(flags, message):
    with pytest.raises(RefusedError, match=message):
        planned(of=ONE_ADDRESS, **flags)


@pytest.mark.parametrize(
    ("vendor", "product", "flags", "name"),
    [
        ("QEMU", "Standard PC (Q35 + ICH9, 2009)", "fpu hypervisor", "KVM"),
        ("VMware, Inc.", "VMware7,1", "", "VMware"),
        ("Microsoft Corporation", "Virtual Machine", "", "Hyper-V"),
        ("Microsoft Corporation", "Surface Pro", "fpu", None),
        ("", "", "fpu hypervisor", "an unknown hypervisor"),
    ],
)
def test_the_hypervisor_is_detected(tmp_path, vendor, product, flags, name):
    for file, text in (
        ("sys/class/dmi/id/sys_vendor", vendor),
        ("sys/class/dmi/id/product_name", product),
        ("proc/cpuinfo", f"flags: {flags}"),
    ):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(f"{text}\n")
    found = detect_hypervisor(tmp_path)
    assert (found and found.name) == name


@pytest.mark.parametrize(
    ("file", "text", "is_virtual"),
    [
        ("firmware/devicetree/base/compatible", "linux,dummy-virt\0", True),
        ("firmware/devicetree/base/hypervisor/compatible", "xen,xen-4.17\0xen,xen\0", True),
        ("firmware/devicetree/base/compatible", "raspberrypi,4-model-b\0brcm,bcm2711\0", False),
        ("class/dmi/id/sys_vendor", "Amazon EC2\n", True),
        ("class/dmi/id/product_name", "Google Compute Engine\n", True),
    ],
)
def test_a_virtual_machine_is_detected_without_the_cpu_flag(tmp_path, file, text, is_virtual):
    path = tmp_path / "sys" / file
    path.parent.mkdir(parents=True)
    path.write_text(text)
    assert (detect_hypervisor(tmp_path) is not None) == is_virtual


def test_a_metal_instance_of_ec2_is_hardware(tmp_path):
    firmware = tmp_path / "sys/class/dmi/id"
    firmware.mkdir(parents=True)
    (firmware / "sys_vendor").write_text("Amazon EC2\n")
    (firmware / "product_name").write_text("c7g.metal\n")
    assert detect_hypervisor(tmp_path) is None


@pytest.mark.parametrize(
    ("hypervisor", "quorum", "typed", "lease_ms", "spare_mac"),
    [
        (HYPERVISOR, None, "\n", None, False),
        (HYPERVISOR, "take-over", "y\n", 1000, True),
        (HYPERVISOR, "take-over", "", 1000, False),
        (None, "take-over", "y\n", None, True),
    ],
)
def test_only_silence_fixes_the_lease_of_a_virtual_machine_and_the_spare_mac_needs_an_answer(
    hypervisor, quorum, typed, lease_ms, spare_mac
):
    @click.command()
    def command():
        plan = choose_quorum(planned(), SetupFlags(quorum=quorum))
        return ask_about_surroundings(plan, SetupFlags(), hypervisor, Prompter(bool(typed)))

    result = CliRunner().invoke(command, input=typed, standalone_mode=False)
    config = read_cluster(cluster_text(result.return_value))
    assert (config.lease.lease_ms, config.self_test.spare_mac) == (lease_ms, spare_mac)
    assert (HYPERVISOR.setting in result.output) == bool(hypervisor)


@pytest.mark.parametrize("flag", [None, "take-over"])
def test_take_over_needs_a_flag_and_states_its_price(flag, capsys):
    config = written(choose_quorum(planned(lease_ms=40), SetupFlags(quorum=flag)))
    assert (config.quorum, config.lease.base_ms) == (flag or "majority", 40)
    assert ("split brain" in capsys.readouterr().err) == bool(flag)


def test_take_over_is_refused_where_it_cannot_work():
    whole = planned()
    for plan in (
        planned(TWO_PORTS),
        replace(whole, nodes=whole.nodes[:2]),
        replace(whole, routed=True),
    ):
        assert choose_quorum(plan, SetupFlags()) == plan
        with pytest.raises(RefusedError, match="--quorum take-over"):
            choose_quorum(plan, SetupFlags(quorum="take-over"))


@pytest.mark.parametrize("quorum", ["strict", "majority", "take-over"])
def test_the_quorum_is_written_as_one_key(quorum):
    plan = choose_quorum(planned(), SetupFlags(quorum=quorum))
    assert written(plan).quorum == quorum
    assert "lease:" not in cluster_text(plan)


def test_a_site_without_a_cable_is_told_what_it_lacks():
    with pytest.raises(RefusedError, match="cable"):
        choose_quorum(planned(TWO_PORTS), SetupFlags(quorum="take-over"))


def test_a_quorum_needs_a_witness():
    whole = planned()
    pair = replace(whole, nodes=whole.nodes[:2])
    with pytest.raises(RefusedError, match="needs a witness"):
        choose_quorum(pair, SetupFlags(quorum="strict"))


def test_own_mac_is_added_as_the_flag_writes_it():
    text = with_own_mac(with_own_mac(cluster_text(planned()), ["lan"]), ["wan"])
    assert text == cluster_text(planned(own_mac=("lan,wan",)))
    assert with_own_mac(text, ["wan"]) is None


@pytest.mark.parametrize(
    ("agreed", "draft", "message"),
    [(False, "", "--own-mac-if-needed"), (True, "# A draft.\n", "hafwctl config apply")],
)
def test_own_mac_needs_agreement_and_applies_no_draft(
    tmp_path, monkeypatch, agreed, draft, message
):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    files = own_files("gw1", cluster_text(planned()), policy_text(planned()), "gateway")
    install_files(files)
    (tmp_path / "etc/policy.yaml").write_text(files.policy + draft)
    with pytest.raises(RefusedError, match=message):
        setup_macs.offer_own_mac("gw1", ["lan"], files, agreed=agreed, ask=False)
    assert (tmp_path / "etc/cluster.yaml").read_text() == files.cluster

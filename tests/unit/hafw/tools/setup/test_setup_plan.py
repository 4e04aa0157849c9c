"""Test what `hafwctl setup` proposes and writes for given interfaces and addresses."""

from ipaddress import ip_address, ip_interface

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError, RefusedError
from hafw.cli.setup_questions import Prompter, SetupFlags, plan_from_flags
from hafw.config.load import load_cluster, read_cluster
from hafw.kernel.device_list import AddressState, DeviceState
from hafw.lab.config_files import default_config_file
from hafw.policy.reader import load_policy
from hafw.tools.setup.adapt import adapt_cluster, allow_ssh
from hafw.tools.setup.discovery import default_route, usable_devices
from hafw.tools.setup.node_files import check_texts
from hafw.tools.setup.plan import (
    DeviceRoles,
    FoundDevice,
    MachineInventory,
    clean_name,
    first_node,
    free_address,
    next_name,
    propose_roles,
)
from hafw.tools.setup.templates import cluster_text, policy_text


def machine(devices, wan="eth0", router="198.51.100.1", ssh=(), port=22):
    found = tuple(
        FoundDevice(name, tuple(ip_interface(text) for text in addresses.split()))
        for name, addresses in devices.items()
    )
    routers = frozenset([ip_address(router)] if router else [])
    return MachineInventory(found, wan, routers, tuple(map(ip_address, ssh)), port)


OFFICE = {
    "eth0": "198.51.100.11/24",
    "eth1": "192.0.2.1/24",
    "eth2": "10.99.0.1/24",
    "eth3": "10.99.1.1/24",
}
BOTH = {
    **OFFICE,
    "eth0": "198.51.100.11/24 2001:db8:2::1/64",
    "eth1": "192.0.2.1/24 2001:db8:1::1/64",
}
FLAGS = {
    "name": "office",
    "node": "gw1",
    "gateways": ("gw2",),
    "witness": "wit",
    "vips": ("192.0.2.254", "198.51.100.10"),
}


def planned(devices=OFFICE, *, of=None, **flags):
    return plan_from_flags(
        of or machine(devices), SetupFlags(**{**FLAGS, **flags}), Prompter(False)
    )


def test_the_files_of_the_install_page_come_out(tmp_path):
    plan = planned()
    (tmp_path / "cluster.yaml").write_text(cluster_text(plan))
    (tmp_path / "policy.yaml").write_text(policy_text(plan))
    cluster = load_cluster(tmp_path / "cluster.yaml")
    assert list(cluster.nodes) == [*cluster.groups["main"].order, "wit"]
    assert cluster.runs_self_test
    gw2 = cluster.nodes["gw2"]
    assert str(gw2.segments["wan"].ipv4) == "198.51.100.12/24"
    assert str(gw2.links["sync1"].address) == "10.99.1.2/24"
    assert str(cluster.nodes["wit"].links["sync0"].address) == "10.99.0.3/24"
    policy = load_policy(tmp_path / "policy.yaml", cluster)
    assert [str(network) for network in policy.ssh_from] == ["192.0.2.0/24"]
    report = check_texts(cluster_text(plan), policy_text(plan))
    assert (report.notes, report.warnings) == ([], [])
    assert report.also is not None
    assert (report.also.notes, report.also.warnings) == ([], [])


@pytest.mark.parametrize(
    ("devices", "flags"),
    [
        ({"ens3": "203.0.113.9/29", "ens4": "10.0.0.1/8", "ens5": "172.16.0.1/29"}, {}),
        ({**OFFICE, "eth4": "172.20.0.1/24", "eth5": "172.21.0.1/24"}, {}),
        (BOTH, {}),
        (OFFICE, {"witness": None, "no_witness": True}),
        (OFFICE, {"gateways": ("gw2", "gw3"), "witness": None, "no_witness": True}),
        (OFFICE, {"segments": ("inside=eth1", "outside=eth0"), "links": ("eth3",)}),
    ],
    ids=["three devices", "six devices", "both families", "no witness", "three gateways", "named"],
)  # fmt: skip
def test_what_is_proposed_is_right(devices, flags):
    """Accepting every proposed VIP, as a user at the terminal might, gives valid files."""
    here = machine(devices, wan=next(iter(devices)), router="")
    answers = Prompter(by_terminal=False)
    with pytest.raises(click.UsageError) as missing:
        plan_from_flags(here, SetupFlags(**{**FLAGS, **flags, "vips": ()}), answers)
    vips = tuple(text.removeprefix("--vip ") for text in answers.missing)
    assert all(vip in missing.value.message for vip in vips)
    plan = plan_from_flags(here, SetupFlags(**{**FLAGS, **flags, "vips": vips}), Prompter(False))
    check_texts(cluster_text(plan), policy_text(plan))


@pytest.mark.parametrize(
    ("devices", "segments", "links"),
    [
        (OFFICE, {"lan": "eth1", "wan": "eth0"}, {"sync0": "eth2", "sync1": "eth3"}),
        (
            {"eth0": "198.51.100.11/24", "ha0": "10.0.0.1/30", "eth1": "192.0.2.1/24"},
            {"lan": "eth1", "wan": "eth0"},
            {"sync0": "ha0"},
        ),
    ],
)
def test_the_default_route_tells_the_wan_and_names_tell_links(devices, segments, links):
    assert propose_roles(machine(devices), DeviceRoles()) == DeviceRoles(segments, links)


def test_a_device_that_somebody_logs_in_by_is_no_link():
    devices = {**OFFICE, "eth3": "192.168.7.1/24"}
    roles = propose_roles(machine(devices, ssh=["192.168.7.9"]), DeviceRoles())
    assert "eth3" in roles.segments.values()


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"segments": ("lan=eht1",)}, "did you mean eth1"),
        ({"segments": ("eth1",)}, "as lan=eth1"),
        ({"segments": ("LAN=eth1",)}, "name of a segment"),
        ({"gateways": ("gw2=192.0.2.2,198.51.100.12,10.99.0.2,10.98.1.2",)}, "in no network"),
        ({"gateways": ("gw2=192.0.2.2/16,198.51.100.12,10.99.0.2",)}, "lan is 192.0.2.0/24"),
        ({"gateways": ("gw2=192.0.2.2,10.99.0.2",)}, "needs an address on wan"),
        ({"gateways": ("gw2=192.0.2.2,198.51.100.12",)}, "needs an address on a link"),
        ({"gateways": ("gw1",)}, "a node gw1 already"),
        ({"gateways": ("gw_2",)}, "cannot be the name"),
        ({"vips": ("192.0.3.254",)}, "in no network of a segment"),
        ({"vips": ("192.0.2.254/24",)}, "without a prefix length"),
        ({"vips": ("192.0.2.300",)}, "is not an IP address"),
        ({"ssh_from": ("192.0.2.1/24",)}, "host bits"),
    ],
)
def test_a_slip_of_the_pen_is_said_in_words(flags, words):
    with pytest.raises(RefusedError, match=words):
        planned(**flags)


def test_a_vip_that_is_a_nodes_own_address_is_found_by_the_check():
    plan = planned(vips=("192.0.2.1", "198.51.100.10"))
    with pytest.raises(ConfigError, match="own address of gw1"):
        check_texts(cluster_text(plan), policy_text(plan))


def test_a_comment_stands_apart_from_a_long_line():
    """YAML recognizes a comment only after whitespace."""
    text = cluster_text(planned(BOTH, vips=("192.0.2.254", "2001:db8:1::fe", "198.51.100.10")))
    assert """"2001:db8:1::fe"] # the hosts' router\n""" in text


def test_without_a_network_between_the_nodes_it_says_what_to_do():
    few = machine({"eth0": "198.51.100.11/24", "eth1": "192.0.2.1/24"})
    with pytest.raises(RefusedError, match="need a network between them"):
        first_node(few, "gw1", propose_roles(few, DeviceRoles({"lan": "eth1", "wan": "eth0"})))


def test_a_witness_needs_room_on_a_link():
    with pytest.raises(RefusedError, match="no link has an address left for wit"):
        planned({**OFFICE, "eth2": "10.99.0.1/30", "eth3": "10.99.1.1/30"})


def test_names():
    assert clean_name(" GW1 ") == "gw1"
    assert next_name("gw1", ["gw1"]) == "gw2"
    assert next_name("fw-a", ["fw-a"]) == "fw-b"
    assert next_name("edge", ["edge", "edge2"]) == "edge3"


@given(st.integers(24, 30), st.integers(0, 2**32 - 1), st.sets(st.integers(0, 255), max_size=255))
def test_a_free_address_can_be_a_hosts(prefix, number, taken):
    at = ip_interface((number, prefix))
    network = at.network
    held = {network[place] for place in taken if place < network.num_addresses}
    free = free_address(network, at.ip, held)
    hosts = set(network.hosts()) - held - {at.ip}
    assert free in hosts if hosts else free is None


# ---- at a terminal ---------------------------------------------------------------------------


def at_terminal(typed, here=None, **flags):
    """Answer the prompts with `typed`, and return the plan and the output."""
    plans = []

    @click.command()
    def command():
        plans.append(
            plan_from_flags(
                here or machine(OFFICE), SetupFlags(**flags), Prompter(by_terminal=True)
            )
        )

    result = CliRunner().invoke(command, input="\n".join(typed) + "\n" * 20)
    assert result.exception is None, result.output
    return plans[0], result.output


def test_who_agrees_with_everything_gets_a_cluster():
    plan, _ = at_terminal([], node="gw1")
    assert [node.name for node in plan.nodes] == ["gw1", "gw2", "wit"]
    assert (plan.name, plan.outside) == ("gw", "wan")
    check_texts(cluster_text(plan), policy_text(plan))


def test_a_wrong_answer_is_asked_again():
    typed = [
        "Office!", "OFFICE",  # The cluster's name.
        "n", "wan", "lan", "-", "sync0", "y",  # The devices.
        "gw1", "GW2", "192.0.2.5 198.51.100.12", "192.0.2.5 198.51.100.12 10.99.1.2",
        "-",  # No witness.
        "192.0.3.1", "192.0.2.254",
    ]  # fmt: skip
    plan, said = at_terminal(typed, node="gw1")
    assert (plan.name, [node.name for node in plan.nodes]) == ("office", ["gw1", "gw2"])
    assert list(plan.nodes[0].links) == ["sync0"]
    assert str(plan.nodes[1].segments["lan"].addresses[0]) == "192.0.2.5/24"
    for words in (
        "cannot be the name",
        "a node gw1 already",
        "address on a link",
        "in no network",
    ):
        assert words in said
    assert "quorum: two-node" in cluster_text(plan)


# ---- without a default route -----------------------------------------------------------------

LAB = {
    "lan0": "192.0.2.1/24",
    "wan0": "198.51.100.1/24",
    "sync0": "10.99.0.1/24",
}


def networks(plan):
    return [str(network) for network in plan.ssh_from]


def test_it_asks_which_segment_leads_to_the_internet():
    plan, said = at_terminal([], machine(LAB, wan=None, router=""), node="gw1")
    assert "leads to the internet: lan, wan0 (- for none) [wan0]" in said
    assert "no client is logged in, so the inner networks" in said
    assert (plan.outside, networks(plan)) == ("wan0", ["192.0.2.0/24"])
    assert "{from: lan, to: wan0, action: accept}" in policy_text(plan)
    check_texts(cluster_text(plan), policy_text(plan))


def test_where_no_name_tells_it_the_answer_counts():
    devices = {"eth0": "198.51.100.1/24", "eth1": "192.0.2.1/24", "sync0": "10.99.0.1/24"}
    typed = ["", "", "", "", "", "", "eth0", "lan"]
    plan, said = at_terminal(typed, machine(devices, wan=None, router=""), node="gw1")
    assert "there is no segment eth0: lan, eth1, or -" in said
    assert (plan.outside, networks(plan)) == ("lan", ["192.0.2.0/24"])


def test_what_may_be_the_internet_is_never_let_in():
    """With --yes nobody can be asked, and only the links are known to be private to the nodes."""
    devices = {"eth0": "198.51.100.1/24", "eth1": "192.0.2.1/24", "sync0": "10.99.0.1/24"}
    for ssh, found in ([], "10.99.0.0/24"), (["198.51.100.9"], "198.51.100.9/32"):
        plan = planned(of=machine(devices, wan=None, router="", ssh=ssh))
        assert (plan.outside, networks(plan)) == (None, [found])


# ---- who is logged in ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ssh", "networks"),
    [
        (["192.0.2.50"], ["192.0.2.0/24"]),
        (["198.51.100.99"], ["198.51.100.99/32"]),
        (["203.0.113.7", "192.0.2.50"], ["203.0.113.7/32", "192.0.2.0/24"]),
    ],
    ids=["lan", "outside", "far away"],
)
def test_who_is_logged_in_stays_so(ssh, networks):
    plan = planned(of=machine(OFFICE, ssh=ssh))
    assert [str(network) for network in plan.ssh_from] == networks
    check_texts(cluster_text(plan), policy_text(plan))


def test_sshd_on_another_port_gets_a_rule():
    plan = planned(of=machine(OFFICE, ssh=["203.0.113.7"], port=2222))
    assert "tcp: [2222]" in policy_text(plan)
    check_texts(cluster_text(plan), policy_text(plan))


def test_the_best_default_route_counts():
    lines = [
        "eth1\t00000000\tFE0200C0\t0003\t0\t0\t200\t00000000\t0\t0\t0",
        "eth0\t00000000\t016433C6\t0003\t0\t0\t100\t00000000\t0\t0\t0",
        "eth1\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0",
    ]
    assert default_route(lines) == (
        "eth0",
        [ip_address("192.0.2.254"), ip_address("198.51.100.1")],
    )


def test_only_lasting_addresses_of_ethernet_devices_count():
    def device(name, *addresses, kind="", index=1):
        held = tuple(AddressState(text, settled=True) for text in addresses)
        return DeviceState(name, index, True, "", kind, "", 0, held)

    found = usable_devices(
        [
            device("lo", "127.0.0.1/8"),
            device("wg0", "10.1.1.1/24", kind="wireguard"),
            device("docker0", "172.17.0.1/16", kind="bridge"),
            device("hv51-lan", "192.0.2.254/32", kind="macvlan"),
            device("eth9"),
            device("eth1", "192.0.2.1/24", "fe80::1/64", "2001:db8:1::1/64", index=3),
            device("eth0", "198.51.100.11/24", "2001:db8:2:0:5054:ff:fe12:3456/64", index=2),
        ]
    )
    assert [(one.device, list(map(str, one.addresses))) for one in found] == [
        ("eth0", ["198.51.100.11/24"]),
        ("eth1", ["192.0.2.1/24", "2001:db8:1::1/64"]),
    ]


# ---- a node that joins ------------------------------------------------------------------------

GW2 = {
    "ens1": "198.51.100.12/24",
    "ens2": "192.0.2.7/24",
    "ens3": "10.99.0.2/24",
    "ens4": "10.99.1.2/24",
}


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_cluster_yaml_fits_what_the_node_has(line_end):
    before = cluster_text(planned()).replace("\n", line_end)
    text, said = adapt_cluster(before, "gw2", machine(GW2).devices)
    gw2 = read_cluster(text).nodes["gw2"]
    assert {name: port.device for name, port in gw2.segments.items()} == {
        "lan": "ens2",
        "wan": "ens1",
    }
    assert str(gw2.segments["lan"].ipv4) == "192.0.2.7/24"
    assert len(said) == 4
    assert adapt_cluster(text, "gw2", machine(GW2).devices) == (text, [])
    assert read_cluster(text).nodes["gw1"] == read_cluster(before).nodes["gw1"]


def test_another_machine_is_refused():
    with pytest.raises(RefusedError, match=r"gw2 should have 192.0.2.2/24"):
        adapt_cluster(cluster_text(planned()), "gw2", machine({"eth0": "10.0.0.1/24"}).devices)


def test_lines_of_a_persons_own_are_left_alone():
    old, own = "device: eth1, addresses: [192.0.2.2/24]", "addresses: [192.0.2.2/24], device: eth1"
    text = cluster_text(planned()).replace(old, own)
    with pytest.raises(RefusedError, match=r"for nodes\.gw2\.segments\.lan"):
        adapt_cluster(text, "gw2", machine(GW2).devices)


def test_who_is_logged_in_on_the_other_gateway_is_let_in_too():
    text = policy_text(planned())
    assert allow_ssh(text, [ip_address("192.0.2.9")]) == text
    changed = allow_ssh(text, [ip_address("203.0.113.8")])
    assert "ssh_from: [192.0.2.0/24, 203.0.113.8]" in changed
    commented = text.replace("[192.0.2.0/24]", "[192.0.2.0/24]  # The office [first floor]")
    changed = allow_ssh(commented, [ip_address("203.0.113.8")])
    assert "ssh_from: [192.0.2.0/24, 203.0.113.8]  # The office [first floor]\n" in changed
    own = text.replace("ssh_from: [192.0.2.0/24]", "ssh_from: 192.0.2.0/24")
    assert allow_ssh(own, [ip_address("203.0.113.8")]) == own


def test_a_policy_that_names_files_does_not_keep_a_node_from_joining():
    cluster = default_config_file().read_text()
    (warning,) = check_texts(cluster, "zones: {lan: [lan]}\nnft: own.nft").warnings
    assert warning.startswith("policy.yaml names own.nft, which was not received")

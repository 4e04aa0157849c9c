"""Test that hafw-leased learns at once when a gateway loses or regains the ability to forward."""

import os
import select
import subprocess
import threading
from contextlib import closing

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.needs import ForwardingRequirements, RequiredInterface
from cluster.health.routes import DefaultRoute
from cluster.health.watch import CHECKS_PER_WINDOW_MAX, ROUTES_NS, HealthMonitor, competing_routes
from cluster.lease.events import OwnFaults
from cluster.leased.daemon import now_boottime_ns
from hafw.config.load import parse_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.lab.timeouts import IdleTimeout
from hafw.revisions.switch import new_route_problems
from tests.support.network import Port, add_addresses, batch, cable, inside, ip, namespaces, sysctl
from tests.support.policy_namespaces import LAB
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
SPACE = f"hafw-t-machine-{os.getpid()}"
TOLD_S = 3.0
TABLES = "; ".join(f"add table inet {name}" for name in OWN_TABLES)
MAC = "00:00:5e:00:01:01"
OWN = (bytes([192, 0, 2, 1]), 24)
OWN6 = (bytes.fromhex("20010db8000100000000000000000001"), 64)


@pytest.fixture
def space():
    """Create a namespace that has everything a gateway needs to forward."""
    with namespaces(SPACE):
        sysctl(SPACE, "net.ipv6.conf.default.accept_dad=1")
        cable(Port(SPACE, "lan0"), Port(SPACE, "far"))
        ip(SPACE, "link add hv1-lan link lan0 up type macvlan mode private")
        put_back()
        yield


def put_back():
    ip(SPACE, "address replace 192.0.2.1/24 dev lan0")
    ip(SPACE, "address replace 2001:db8:1::1/64 dev lan0 nodad")
    ip(SPACE, "address replace fe80::1/64 dev lan0 nodad")
    ip(SPACE, f"link set hv1-lan address {MAC}")
    ip(SPACE, "route replace 192.0.2.0/24 dev lan0")
    ip(SPACE, "-6 route replace 2001:db8:1::/64 dev lan0")
    ip(SPACE, "route replace default via 192.0.2.9")
    ip(SPACE, "-6 route replace default via 2001:db8:1::9")
    sysctl(SPACE, "net.ipv4.ip_forward=1")
    sysctl(SPACE, "net.ipv6.conf.all.forwarding=1")
    inside(SPACE, "nft", TABLES)


@pytest.fixture
def watch(space):
    ports = (
        RequiredInterface("lan0", 1, frozenset((OWN, OWN6)), virtual=False),
        RequiredInterface(
            "hv1-lan", 1, frozenset(), virtual=True, mac=bytes.fromhex(MAC.replace(":", ""))
        ),
    )
    with entered(SPACE):
        made = HealthMonitor(
            ForwardingRequirements({"lan": "lan0"}, ports, {1: frozenset((4, 6))})
        )
        made.poll([], now_boottime_ns())
        assert made.faults == OwnFaults()
        yield made
        made.close()


def await_faults(watch, wanted, what):
    """Wait until the watch's faults satisfy `wanted`, relying only on kernel notifications."""
    patience = IdleTimeout(TOLD_S)
    while not wanted(watch.faults):
        assert not patience.is_over, f"{what}: {watch.faults}"
        ready, _, _ = select.select(watch.descriptors(), [], [], 0.05)
        watch.poll(ready, now_boottime_ns())


def reported(code, **fields):
    return lambda faults: any(
        why.code == code and fields.items() <= why.fields.items() for _, why in faults.unfit
    )


@pytest.mark.parametrize(
    ("lose", "seen"),
    [
        ("ip link set far down", lambda faults: faults.dead == {"lan"}),
        ("ip link set lan0 down", lambda faults: faults.dead == {"lan"}),
        ("sysctl -w net.ipv4.ip_forward=0", reported("forwarding_off", ipv6=False)),
        ("sysctl -w net.ipv6.conf.all.forwarding=0", reported("forwarding_off", ipv6=True)),
        ("ip address del 192.0.2.1/24 dev lan0", reported("address_missing", family=4)),
        ("ip address del 2001:db8:1::1/64 dev lan0", reported("address_missing", family=6)),
        ("ip -6 address flush dev lan0 scope link", reported("link_local_missing")),
        ("ip route del 192.0.2.0/24 dev lan0",
         reported("route_missing", network="192.0.2.0/24")),
        ("ip -6 route flush 2001:db8:1::/64 dev lan0",
         reported("route_missing", network="2001:db8:1::/64")),
        ("ip link set hv1-lan address 02:00:00:00:00:05", reported("vmac_wrong_mac")),
        ("ip link set hv1-lan down", reported("vmac_down")),
        ("nft flush ruleset", lambda faults: faults.unfiltered),
        ("nft delete table inet hafw_state", lambda faults: faults.unfiltered),
        ("ip route del default", lambda faults: faults.routeless == {4}),
        ("ip -6 route del default", lambda faults: faults.routeless == {6}),
        ("ip address flush dev lan0", lambda faults: faults.routeless == {4}),
    ],
)  # fmt: skip
def test_a_loss_is_told_and_so_is_the_repair(watch, lose, seen):
    inside(SPACE, *lose.split())
    await_faults(watch, seen, lose)
    for device in ("far", "lan0", "hv1-lan"):
        ip(SPACE, f"link set {device} up")
    put_back()
    await_faults(watch, lambda faults: faults == OwnFaults(), "put back")


def add_port(name, *addresses):
    cable(Port(SPACE, name), Port(SPACE, f"{name}-far"))
    add_addresses(SPACE, name, *addresses)


def lab_cluster(lan="lan0"):
    """Return the lab's cluster with tunnels and a management port, and the LAN on an interface."""
    text = (LAB / "cluster.yaml").read_text().replace("lan0", lan)
    text += 'devices: {road: {device: "tun*", group: main}, admin: {device: admin0}}\n'
    return parse_cluster(LAB / "cluster.yaml", text)


def competitors():
    with entered(SPACE):
        found = competing_routes(ForwardingRequirements.from_config(lab_cluster(), "gw1"))
    return [why.fields["network"] for why in found]


@pytest.mark.parametrize(
    ("address", "network"),
    [
        ("192.0.2.77/24", "192.0.2.0/24"),
        ("192.0.2.254/24", "192.0.2.0/24"),  # The address that is looked up first.
        ("192.0.2.77/26", "192.0.2.64/26"),
        ("2001:db8:1::77/64", "2001:db8:1::/64"),
        ("2001:db8:1::77/112", "2001:db8:1::/112"),
    ],
)
def test_a_management_port_in_the_lan_is_a_fault_until_its_remedy(watch, address, network):
    add_port("mgmt0", address)
    ip(SPACE, "address flush dev lan0")
    ip(SPACE, "address add 192.0.2.1/24 dev lan0")
    ip(SPACE, "address add 2001:db8:1::1/64 dev lan0 nodad")
    ip(SPACE, "address add fe80::1/64 dev lan0 nodad")
    seen = reported("route_competes", network=network, interface="lan0", other_interface="mgmt0")
    # The kernel reports a new IPv6 address from a work queue, so one may still seem to be missing.
    await_faults(watch, lambda faults: seen(faults) and len(faults.unfit) == 1, address)
    [(_, why)] = watch.faults.unfit
    inside(SPACE, *why.command("gw1").line.split())
    await_faults(watch, lambda faults: not faults.unfit, "after the remedy")


@pytest.mark.parametrize("port", ["mgmt0", "admin0"])
@pytest.mark.parametrize(
    ("default", "router"), [("0.0.0.0/0", "10.0.2.2"), ("::/0", "fd00::2 metric 100")]
)
def test_a_management_port_may_have_the_default_route_unless_it_hides_a_segments(
    space, port, default, router
):
    add_port(port, "10.0.2.15/24", "fd00::15/64")
    ip(SPACE, f"route prepend {default} via {router}")
    assert competitors() == [default]
    ip(SPACE, f"route del {default} dev lan0")
    assert competitors() == []
    # This is how an uplink's route looks to a lookup that names its interface.
    ip(SPACE, f"route add {default} dev lan0 table 9")
    ip(SPACE, f"{'-6' if ':' in default else '-4'} rule add oif lan0 table 9")
    assert competitors() == []


@pytest.mark.parametrize(
    ("family", "default", "router"), [(4, "0.0.0.0/0", "10.0.2.2"), (6, "::/0", "fd00::2")]
)
def test_a_management_ports_default_route_does_not_stand_in_for_a_segments(
    watch, family, default, router
):
    add_port("mgmt0", "10.0.2.15/24", "fd00::15/64")
    ip(SPACE, f"route add {default} via {router} metric 5000")
    ip(SPACE, f"route del {default} dev lan0")
    lost = OwnFaults(by_management=frozenset({family}))
    await_faults(watch, lambda faults: faults == lost, "without the segment's route")
    ip(SPACE, f"route add {default} dev lan0 metric 6000")
    await_faults(watch, reported("route_competes"), "with a hidden route")
    assert not watch.faults.by_management
    put_back()
    await_faults(watch, lambda faults: faults == OwnFaults(), "put back")


@pytest.mark.parametrize(
    ("route", "way"),
    [
        ("via 10.0.2.2 dev admin0", DefaultRoute.MANAGEMENT),
        ("dev admin0", DefaultRoute.OWN_DEVICE),
        ("via 10.0.3.2 dev tun0", DefaultRoute.GROUP),
        ("via 10.0.4.2 dev dial0", DefaultRoute.OWN_DEVICE),
        ("nexthop via 10.0.2.2 nexthop via 192.0.2.9", DefaultRoute.GROUP),
    ],
)
def test_a_default_route_is_judged_by_the_interface_that_it_uses(watch, route, way):
    for number, port in enumerate(("admin0", "tun0", "dial0"), 2):
        add_port(port, f"10.0.{number}.15/24")
    ip(SPACE, f"route replace default {route}")
    needs = ForwardingRequirements(
        {"lan": "lan0"}, (), {}, group_devices=("tun*", "dial0"), active_only_devices=("dial0",)
    )
    watch.require(needs, [])
    wanted = OwnFaults(
        by_management=frozenset({4} if way is DefaultRoute.MANAGEMENT else ()),
        by_own_device=frozenset({4} if way is DefaultRoute.OWN_DEVICE else ()),
    )
    watch.poll(watch.descriptors(), now_boottime_ns() + ROUTES_NS)
    assert watch.faults == wanted


def test_intended_routes_are_no_fault_and_hide_none(space):
    add_port("mgmt0", "192.0.2.77/24 metric 2000", "2001:db8:1::77/64 metric 2000")
    add_port("docker0", "172.17.0.1/16")
    add_port("tun0", "192.0.2.129/25", "2001:db8:1:0:8000::1/65")
    ip(SPACE, "route add 192.0.2.127 dev docker0")
    ip(SPACE, "route prepend default via 192.0.2.130")
    ip(SPACE, "route add default via 2001:db8:1:0:8000::2 metric 1")
    assert competitors() == []
    ip(SPACE, "route prepend 192.0.2.0/24 dev hv1-lan")
    ip(SPACE, "route add 2001:db8:1::/64 dev hv1-lan metric 2")
    assert competitors() == []
    ip(SPACE, "route prepend 192.0.2.0/24 dev tun0")
    ip(SPACE, "route add 2001:db8:1::/64 dev tun0 metric 1")
    assert competitors() == ["192.0.2.0/24", "2001:db8:1::/64"]


def test_the_remedy_names_the_table_of_a_competing_route(watch):
    add_port("mgmt0")
    ip(SPACE, "route add 192.0.2.0/24 dev mgmt0 table 1000")
    assert competitors() == []
    ip(SPACE, "rule add table 1000")
    await_faults(watch, reported("route_competes", table=1000), "with the rule")
    inside(SPACE, *watch.faults.unfit[0][1].command("gw1").line.split())
    assert competitors() == []


def test_an_apply_is_refused_while_the_old_card_has_the_route(space):
    add_port("new0", "192.0.2.1/24", "2001:db8:1::1/64")
    old = lab_cluster()
    new = lab_cluster("new0")
    with entered(SPACE):
        four, six = new_route_problems(old, new, "gw1")
        assert "192.0.2.0/24" in four
        assert "2001:db8:1::/64" in six
        # A fault that exists already must not stop other changes.
        assert new_route_problems(new, new.model_copy(update={"devices": {}}), "gw1") == []
        ip(SPACE, "address flush dev lan0")
        assert new_route_problems(old, new, "gw1") == []


def test_a_device_that_is_renamed_or_removed_is_missing(watch):
    ip(SPACE, "link set lan0 name other")
    await_faults(watch, lambda faults: faults.dead == faults.absent == {"lan"}, "renamed")
    ip(SPACE, "link set other name lan0")
    await_faults(watch, lambda faults: not faults.dead, "named as before")
    ip(SPACE, "link del hv1-lan")
    await_faults(watch, reported("vmac_missing"), "removed")


def test_rules_that_lead_to_no_route_are_told(watch):
    """IPv6 uses the main table regardless of its rules until a rule is added.

    On Linux 7.3, IPv4 does the same.
    """
    ip(SPACE, "rule add table 9")
    ip(SPACE, "rule flush")
    await_faults(watch, lambda faults: faults.routeless == {4}, "flushed")
    ip(SPACE, "rule add table main")
    await_faults(watch, lambda faults: faults == OwnFaults(), "put back")


def test_lost_messages_are_made_up_for(watch):
    # Overflows the socket buffer.
    words = "link set lan0 mtu 1400\nlink set lan0 mtu 1500\n" * 400
    batch(SPACE, words)
    ip(SPACE, "link set far down")
    await_faults(watch, lambda faults: faults.dead == {"lan"}, "after many")


def test_others_routes_and_rules_wake_nobody(watch):
    # The end of duplicate address detection is a notification too.
    tentative = ["ip", "-n", SPACE, "-6", "address", "show", "tentative"]
    wait_for("no tentative address", lambda: not subprocess.check_output(tentative).strip())
    while ready := select.select(watch.descriptors(), [], [], 0.05)[0]:
        watch.poll(ready, now_boottime_ns())  # Consume the notifications from its own start.
    ip(SPACE, "route add 198.51.100.0/24 via 192.0.2.9")
    ip(SPACE, "-6 route add 2001:db8:9::/48 via 2001:db8:1::9")
    assert select.select(watch.descriptors(), [], [], 0.05)[0] == []


def test_a_dump_that_waits_holds_nobody_up(space):
    executor, lock_is_free = BlockingCallExecutor(), threading.Event()
    with (
        entered(SPACE),
        closing(HealthMonitor(ForwardingRequirements({"lan": "lan0"}, (), {}), executor)) as watch,
    ):
        executor.start(lambda: lock_is_free.wait(30))
        watch.poll([], now_boottime_ns())
        ip(SPACE, "link set far down")
        watch.poll(watch.descriptors(), now_boottime_ns())
        assert not watch.faults.dead
        assert not watch.faults.by_management
        lock_is_free.set()
        await_faults(watch, lambda faults: faults.dead == {"lan"}, "dumped")
        ip(SPACE, "link set far up")
        await_faults(watch, lambda faults: not faults.dead, "told again")


def test_a_storm_of_transactions_is_looked_at_a_few_times(watch, monkeypatch):
    asked: list[int] = []

    def exist(_kept):
        asked.append(1)
        return True

    monkeypatch.setattr("cluster.health.watch.own_tables_exist", exist)
    now_ns = now_boottime_ns()
    for turn in range(50):
        inside(SPACE, "nft", f"add table inet other{turn}")
        ready, _, _ = select.select(watch.descriptors(), [], [], 0)
        watch.poll(ready, now_ns)  # All within one window.
    assert 0 < len(asked) <= CHECKS_PER_WINDOW_MAX
    watch.poll([], now_ns + 10**9)
    assert len(asked) > 1

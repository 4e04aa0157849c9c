"""Test in a lab that `blocked` and live lists keep out a whole host, in both IP versions."""

import json
import socket
from contextlib import ExitStack
from ipaddress import ip_address

import pytest

from hafw.kernel.netns import entered
from sync.conntrack.sockets import RequestSocket
from tests.integration.hafw.node.test_generations import Cluster
from tests.support.network import namespaces, on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.policy_namespaces import CLIENT, FAMILY, SERVER, VIP_LAN
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(300)]
SLOW = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
RULE = "  - {from: lan, source: kids, action: drop}\n"
LATER = "2001:db8:1::7777"
OTHER = {4: "192.0.2.77", 6: "2001:db8:1::77"}
PORT = 7100


def interface(host):
    links = json.loads(on(host, "ip -j link"))
    return next(link for link in links if link["link_type"] == "ether")


def passes(pair, wait_s=5):
    """Exchange enough packets for the fast path to take the connection."""
    for one, other in (pair, pair[::-1]) * 30:
        other.settimeout(wait_s)
        try:
            one.send(b"x")
            other.recv(1)
        except OSError:
            return False
    return True


class BlockingSite(Cluster):
    def __init__(self, lab, folder, stack):
        super().__init__(lab, folder)
        self.stack = stack
        self.mac = interface("client")["address"]

    def open_pair(self, source, wait_s):
        version = ip_address(source).version
        with entered("hafw-server"):
            door = socket.create_server((SERVER[version], PORT), family=FAMILY[version])
        with door, entered("hafw-other" if source in OTHER.values() else "hafw-client"):
            near = socket.create_connection((SERVER[version], PORT), wait_s, (source, 0))
            return self.stack.enter_context(near), self.stack.enter_context(door.accept()[0])

    def is_online(self, *sources):
        return all(passes(self.open_pair(source, 10)) for source in sources)

    def is_offline(self, *sources):
        for source in sources:
            with pytest.raises(TimeoutError):
                self.open_pair(source, 0.4)
        return True

    def has_flow(self, pair):
        port = pair[0].getsockname()[1]
        for node in self.gateways:
            with entered(f"hafw-{node}"), RequestSocket() as kernel:
                if any(e.key.orig.sport == port for chunk in kernel.dump() for e in chunk):
                    return True
        return False

    def set(self, words, code=0):
        backup = next(node for node in self.gateways if node != self.active())
        return str(self.type(backup, f"set {words}", code))


@pytest.fixture(scope="class")
def lab(lab_alone, tmp_path_factory):
    text = (FOLDER / "policy.yaml").read_text().replace("rules:\n", f"rules:\n{RULE}")
    with own_lab(
        tmp_path_factory.mktemp("lab"), SLOW, text + "addresses: {kids: {live: true}}\n"
    ) as made:
        device = interface("client")["ifname"]
        on("client", f"ip address add {LATER}/64 dev {device} nodad")
        with namespaces("hafw-other"):
            on("client", f"ip link add other link {device} netns hafw-other up type macvlan")
            on("other", f"ip address add {OTHER[4]}/24 dev other")
            on("other", f"ip address add {OTHER[6]}/64 dev other nodad")
            for router in VIP_LAN.values():
                on("other", f"ip route add default via {router}")
            yield made


@pytest.fixture
def site(lab, tmp_path):
    with ExitStack() as stack:
        site = BlockingSite(lab, tmp_path, stack)
        site.whole()
        yield site
        site.set("del blocked 0.0.0.0/0 ::/0")


class TestHosts:
    def test_a_blocked_address_blocks_its_host_until_it_is_removed(self, site):
        established = site.open_pair(CLIENT[6], 10)
        assert passes(established)
        assert site.mac in site.set(f"add blocked {CLIENT[4]}")
        assert not passes(established, 0.4)
        wait_for("the connection has ended", lambda: not site.has_flow(established))
        assert site.is_offline(CLIENT[4], CLIENT[6], LATER)
        assert site.is_online(OTHER[4], OTHER[6])
        assert site.mac in site.set("list blocked")

        site.configured.write_text(site.configured.read_text() + "log_refused: true\n")
        site.type(site.active(), "config apply --force")
        assert site.is_offline(LATER)
        backup = next(node for node in site.gateways if node != site.active())
        site.type(backup, f"group move main {backup} --yes")
        assert site.is_online(OTHER[6])
        assert site.is_offline(LATER)

        site.set(f"del blocked {CLIENT[4]}")
        assert site.is_online(CLIENT[4], CLIENT[6], LATER)

    def test_a_block_ends_as_a_whole_by_its_timeout_or_by_the_mac(self, site):
        site.set(f"add blocked {CLIENT[6]} --timeout 3s")
        assert site.is_offline(CLIENT[4])
        assert site.is_online(CLIENT[4], CLIENT[6])
        site.set(f"add blocked {CLIENT[4]}")
        site.set(f"del blocked {site.mac}")
        assert site.is_online(CLIENT[4], CLIENT[6])

    @pytest.mark.parametrize("name", ["blocked", "kids"])
    def test_a_live_list_takes_a_mac(self, site, name):
        site.set(f"add {name} {site.mac.upper()}")
        assert site.is_offline(CLIENT[4], LATER)
        assert site.is_online(OTHER[4])
        assert site.mac in site.set(f"list {name}")
        site.set(f"del {name} 0.0.0.0/0 ::/0")
        assert site.is_online(CLIENT[4], LATER)

    def test_an_address_in_a_list_that_refuses_brings_its_host_along(self, site):
        site.set(f"add kids {CLIENT[4]}")
        assert site.is_offline(CLIENT[4], LATER)
        site.set(f"del kids {CLIENT[4]}")
        assert site.is_online(CLIENT[4], LATER)
        assert "other IP version" in site.set("add kids 192.0.2.201", 1)

    def test_a_router_and_a_gateway_are_no_hosts(self, site):
        route = f"2001:db8:99::/64 via {CLIENT[6]}"
        for node in site.gateways:
            on(node, f"ip route add {route}")
            site.stack.callback(on, node, f"ip route del {route}")
        assert "routes lead through" in site.set(f"add blocked {CLIENT[4]}")
        assert site.is_online(LATER)
        assert "hosts behind" in site.set(f"add blocked {site.mac}", 1)
        assert "cannot be blocked" in site.set(
            f"add blocked {interface('gw1')['address']} --yes", 1
        )

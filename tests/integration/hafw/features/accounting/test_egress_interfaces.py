"""Test that the route cache of IPFIX gives the kernel's answers with few lookups."""

import socket
from contextlib import closing
from ipaddress import ip_address

import pytest

from hafw.features.accounting import ipfix
from hafw.kernel.netns import empty_namespace, entered
from tests.bench.harness import run_command

pytestmark = [pytest.mark.integration, pytest.mark.quick]


class Router:
    """Two interfaces and a default route, with 1,024 destinations that count from 0."""

    def __init__(self, version, cache):
        self.version = version
        self.cache = cache
        self.first = ip_address("10.0.0.0" if version == 4 else "2001:db8::")
        self.addresses = [(self.first + number).packed for number in range(1024)]
        self.ip("link add left type veth peer right")
        self.ip("link set left addrgenmode none", "link set right addrgenmode none")
        self.ip("link set lo up", "link set left up", "link set right up")
        self.ip("route add default dev left", "route add default dev right table 7")

    def ip(self, *commands):
        run_command("ip", f"-{self.version}", "-batch", "-", stdin="\n".join(commands) + "\n")

    def prefix(self, number, host_bits):
        return f"{self.first + number}/{self.first.max_prefixlen - host_bits}"

    def answers(self, uplink=0):
        self.cache.refresh()
        return [self.cache.towards(address, uplink << 8) for address in self.addresses]

    def check(self):
        for uplink in (0, 1):
            expected = [self.cache._look_up(address, uplink) for address in self.addresses]
            assert self.answers(uplink) == expected
            assert self.answers(uplink) == expected  # By now the routes have been read again.


@pytest.fixture(params=[4, 6])
def router(request):
    with (
        empty_namespace() as namespace,
        entered(namespace),
        closing(ipfix.EgressInterfaces()) as cache,
    ):
        yield Router(request.param, cache)


def count_calls(monkeypatch, name):
    calls = []
    function = getattr(ipfix, name)

    def counted(*arguments, **keywords):
        calls.append(arguments)
        return function(*arguments, **keywords)

    monkeypatch.setattr(ipfix, name, counted)
    return calls


def test_lookups_grow_with_the_routes_and_not_with_the_addresses(router, monkeypatch):
    router.ip(f"route add {router.prefix(256, 8)} dev right")
    lookups = count_calls(monkeypatch, "lookup_route")
    assert router.answers().count(socket.if_nametoindex("right")) == 256
    assert len(lookups) == 2 * 3


def test_every_change_of_routes_and_rules_is_followed(router):
    via = "via 192.0.2.1 onlink" if router.version == 4 else "via fe80::1"
    router.check()
    for change in (
        f"route add {router.prefix(256, 8)} dev right",
        f"route add {router.prefix(300, 0)} dev left",
        f"route add unreachable {router.prefix(320, 4)}",
        f"rule add to {router.prefix(37, 4)} table 7",
        "rule add fwmark 0x1000000 table 7",
        f"route add {router.prefix(128, 3)} dev left table 7",
        f"route add local {router.prefix(600, 0)} dev left",
        f"route add {router.prefix(768, 7)} nexthop {via} dev left nexthop {via} dev right",
        f"rule add not to {router.prefix(512, 9)} table 7",
        "route delete default",
    ):
        router.ip(change)
        router.check()


def test_too_many_routes_are_still_followed(router, monkeypatch):
    monkeypatch.setattr(ipfix, "PREFIXES_MAX", 20)
    router.ip(*(f"route add {router.prefix(8 * number, 1)} dev right" for number in range(30)))
    router.check()


def test_changing_routes_are_not_read_for_every_batch(router, monkeypatch):
    reads = count_calls(monkeypatch, "_routing_prefixes")
    for number in range(5):
        router.ip(f"route add {router.prefix(number, 0)} dev right")
        router.cache.refresh()
        assert router.cache.towards(router.addresses[number], 0) == socket.if_nametoindex("right")
    assert len(reads) == 1

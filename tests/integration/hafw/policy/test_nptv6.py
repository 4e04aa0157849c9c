"""Test checksum-neutral NPTv6 with real packets, against the kernel's targets SNPT and DNPT."""

import random
import struct
from ipaddress import IPv6Address, IPv6Network
from itertools import count, cycle

import pytest

from hafw.config.load import load_cluster
from hafw.policy.reader import load_policy
from hafw.tools.migrate.firewall.importer import import_policy
from tests.support.fast_path_machines import kernel_has
from tests.support.policy_namespaces import LAB, _with_checksum, ip_frame
from tests.support.tap_routers import Packet, addresses_of, gateway, load, plain_router

pytestmark = [pytest.mark.integration, pytest.mark.quick]
CLUSTER = load_cluster(LAB / "cluster.yaml")
REMOTE = "2001:db8:2::10"
PREFIXES = {
    "fd01:203:405::/48": "3fff:db8:1::/48",
    "fd02:aaaa:5555:1200::/56": "3fff:2:fedc:ab00::/56",
    "fd03:1:2:3::/64": "3fff:3:9876:ffff::/64",
    "fd04:0:7700::/41": "3fff:4:8080::/41",
    "fd05:0:1:8000::/49": "3fff:5:7::/49",
    "fd06::/64": "3fff:6:bd01::/64",  # These two have the same sum.
}
POLICY = """
rules:
  - {from: lan, action: accept}
  - {from: wan, destination: "fd01:203:405:1::1234", tcp: 443, action: accept}
zones: {lan: [lan], wan: [wan]}
nat:
  masquerade: [{from: lan, to: wan}]
  nptv6:
    - {on: wan, inside: "fd01:203:405:ffff::7", outside: "2001:db8:c::7"}
    - {on: wan, inside: "fd01:203:405::/48", outside: "2001:db8:9::/48", checksum_neutral: true}
    - {on: wan, inside: "fd02::/64", outside: "2001:db8:a::/64", checksum_neutral: true}
    - {on: wan, inside: "fd03::/48", outside: "2001:db8:b::/48"}
"""
INSIDE, OUTSIDE = "fd01:203:405:1::1234", "2001:db8:9:d548::1234"
PORTS = count(2000)


def packet(place, source, destination, protocol=6, port=443):
    return Packet(place, str(source), str(destination), protocol, port, next(PORTS))


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Yield a router with SNPT and DNPT, a gateway that has imported its rules, and the policy."""
    if not kernel_has("snpt"):
        pytest.skip("this kernel lacks the target SNPT; `make vm-helpers` runs the case")
    folder = tmp_path_factory.mktemp("import")
    lines = ["*filter", ":INPUT ACCEPT", ":FORWARD ACCEPT", ":OUTPUT ACCEPT", "COMMIT", "*raw"]
    for inside, outside in PREFIXES.items():
        lines.append(f"-A PREROUTING -s {inside} -j CT --notrack")
        lines.append(f"-A PREROUTING -d {outside} -j CT --notrack")
    lines += ["COMMIT", "*mangle"]
    for inside, outside in PREFIXES.items():
        lines += [
            f"-A POSTROUTING -o wan0 -s {inside} -j SNPT --src-pfx {inside} --dst-pfx {outside}",
            f"-A PREROUTING -i wan0 -d {outside} -j DNPT --src-pfx {outside} --dst-pfx {inside}",
        ]
    devices = {"lan": "lan0", "wan": "wan0"}
    with plain_router(devices, addresses_of(CLUSTER, {})) as old, gateway(CLUSTER) as new:
        old.run("ip6tables-restore", text="\n".join([*lines, "COMMIT\n"]))
        (folder / "rules.v6").write_text(old.run("ip6tables-save"))
        imported = import_policy([folder / "rules.v6"], CLUSTER, devices={}, addresses={})
        assert not [note for note in imported.notes if note.outcome == "more open"]
        for name, text in imported.files.items():
            (folder / name).write_text(text)
        load(new, CLUSTER, folder / "policy.yaml")
        for router in (old, new):
            router.ip("route add fd00::/8 dev lan0")
        yield old, new, load_policy(folder / "policy.yaml")


def addresses(prefix, other):
    """Yield random addresses, and for each adjustable word, those around a carry or a wrap."""
    rng = random.Random(prefix)
    network = IPv6Network(prefix)
    wraps_at = int(IPv6Network(other)[0]) - int(network[0])
    edges = [0, 1, 0xFF, 0x100, 0x7FFF, 0x8000, 0xFFFE, wraps_at - 1, wraps_at, wraps_at + 1]
    yield network[0]
    for index in (3,) if network.prefixlen <= 48 else (4, 5, 6, 7):
        for value in [*edges, *rng.sample(range(0xFFFF), 60)]:
            words = list(
                struct.unpack("!8H", network[rng.randrange(network.num_addresses)].packed)
            )
            words[4:index] = [0xFFFF] * (index - 4)
            words[index] = value % 0xFFFF
            yield IPv6Address(struct.pack("!8H", *words))


@pytest.mark.system
@pytest.mark.parametrize(("inside", "outside"), PREFIXES.items())
def test_packets_and_replies_leave_as_from_the_kernels_targets(pair, inside, outside):
    old, new, policy = pair
    [entry] = [entry for entry in policy.nat.nptv6 if entry.inside == IPv6Network(inside)]
    protocols = cycle((6, 17, 58))

    def translated(sent):
        [expected] = old.send(sent)
        assert new.send(sent) == [expected]
        reply = expected.packet.back()
        [returned] = old.send(reply, reply.frame(answer=True))
        assert new.send(reply, reply.frame(answer=True)) == [returned]
        return expected.packet

    for address in addresses(inside, outside):
        seen = translated(packet("lan", address, REMOTE, next(protocols)))
        assert entry.inside_address(IPv6Address(seen.source)) == address
    for address in addresses(outside, inside):
        seen = translated(packet("wan", REMOTE, address, next(protocols)))
        assert entry.inside_address(address) == IPv6Address(seen.destination)


@pytest.fixture(scope="module")
def router(tmp_path_factory):
    file = tmp_path_factory.mktemp("policy") / "policy.yaml"
    file.write_text(POLICY)
    with gateway(CLUSTER) as made:
        made.ip("route add fd00::/8 dev lan0")
        load(made, CLUSTER, file)
        yield made


def ends(router, sent):
    return [seen.packet[:3] for seen in router.send(sent)]


def test_rules_see_inside_addresses(router):
    assert ends(router, packet("wan", REMOTE, OUTSIDE)) == [("lan", REMOTE, INSIDE)]
    assert not ends(router, packet("wan", REMOTE, OUTSIDE, port=22))
    assert not ends(router, packet("wan", REMOTE, "2001:db8:9:1::1234"))


@pytest.mark.parametrize(
    ("inside", "outside"),
    [
        ("fd01:203:405:2::5", "2001:db8:9:d549::5"),
        ("fd02::5", "2001:db8:a:0:cf3f::5"),
        ("fd03:0:0:1::5", "2001:db8:b:1::5"),
        ("fd01:203:405:ffff::7", "2001:db8:c::7"),
    ],
    ids=["same entry", "other entry", "entry without the option", "earlier entry for ffff"],
)
def test_mapped_hosts_see_each_other_as_remote_hosts_do(router, inside, outside):
    assert ends(router, packet("lan", inside, REMOTE)) == [("wan", outside, REMOTE)]
    assert ends(router, packet("lan", inside, OUTSIDE)) == [("lan", outside, INSIDE)]
    sent = packet("lan", INSIDE, outside, 17)
    [seen] = router.send(sent)
    assert seen.packet[:3] == ("lan", OUTSIDE, inside)
    assert seen.text == sent._replace(source=OUTSIDE, destination=inside).frame()[54:]
    assert ends(router, seen.packet.back()) == [("lan", outside, INSIDE)]


def test_an_unknown_protocol_passes_unchanged(router):
    sent = packet("lan", INSIDE, REMOTE, 253)
    [seen] = router.send(sent)
    assert (seen.packet.source, seen.text) == (OUTSIDE, sent.frame()[54:])


@pytest.mark.parametrize("way", [("lan", INSIDE, REMOTE), ("wan", REMOTE, OUTSIDE)])
def test_an_icmp_error_quotes_the_packet_as_it_was_sent(router, way):
    sent = packet(*way)
    [seen] = router.send(sent)
    back = seen.packet.back()
    too_big = struct.pack("!BBHI", 2, 0, 0, 1280) + seen.head + seen.text
    header = 6, back.source, back.destination, 58
    [error] = router.send(back, ip_frame(*header, _with_checksum(*header, too_big, 2)))
    assert error.packet[:3] == sent.back()[:3]
    assert error.text[16:] == sent.frame()[22:]
    unsummed = too_big[:4] + error.text[4:]
    assert error.text == _with_checksum(6, sent.destination, sent.source, 58, unsummed, 2)

    expiring = bytearray(packet(*way).frame())
    expiring[21] = 1
    [error] = router.send(sent, bytes(expiring))
    assert (error.text[0], error.text[16:]) == (3, expiring[22:])


@pytest.mark.parametrize(
    ("inside", "outside"),
    [
        ("fd01:203:405:ffff::", "2001:db8:9:ffff::"),
        ("fd02::ffff:ffff:ffff:ffff", "2001:db8:a:0:ffff:ffff:ffff:ffff"),
    ],
)
def test_untranslatable_addresses_are_refused(router, inside, outside):
    before = router.counter("inet hafw_policy untranslatable")
    for destination in (REMOTE, OUTSIDE):
        [error] = router.send(packet("lan", inside, destination))
        assert (error.packet.destination, error.text[:2]) == (inside, b"\1\5")
    assert not router.send(packet("wan", REMOTE, outside))
    assert router.counter("inet hafw_policy untranslatable") == before + 3
    assert ends(router, packet("lan", inside, INSIDE)) == [("lan", inside, INSIDE)]

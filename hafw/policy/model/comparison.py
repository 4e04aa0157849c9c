"""Compare what two models of one gateway do with the first packets of its hosts. Pure."""

from __future__ import annotations

from typing import NamedTuple

from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.policy.model.gateway import GatewayModel
from hafw.policy.model.interpreter import BUILT_IN
from hafw.policy.model.matches import SIDES
from hafw.policy.model.named import Named
from hafw.policy.model.space import Packets, Space
from hafw.policy.model.state import ICMP_REQUESTS, Value
from hafw.policy.testing.ranges import of_ports, of_values, union, without

_FIELDS = {"source4": 4, "source6": 6, "destination4": 4, "destination6": 6, "port": 0}
"""The fields that NAT sets, and their IP versions. The kernel may change any source port."""
_NO_FLOWS = without(union([of_ports(IPPROTO_ICMP), of_ports(IPPROTO_ICMPV6)]), ICMP_REQUESTS)


class Difference(NamedTuple):
    """The packets that only one of two policies passes, and those that they translate apart.

    `unclear` are the packets whose translation is known for only one policy.
    """

    gained: Packets
    lost: Packets
    moved: Packets
    unclear: Packets


def compare(old: GatewayModel, new: GatewayModel) -> Difference:
    """Return how two policies differ while their live lists are empty.

    What hafw decides by itself is left out. Raises OverBudgetError.
    """
    space = new.space
    named = Named(new)
    hosts = ~(space.services(_NO_FLOWS) | _left_to_hafw(old) | _left_to_hafw(new))
    for side in SIDES:
        kinds = (named.hosts, named.remote_hosts)
        everybody = space.union(kind(side, place) for kind in kinds for place in named.places)
        hosts &= space.possibly(everybody)
    before = space.unlisted(old.passed) & hosts
    after = space.unlisted(new.passed) & hosts
    moved = unclear = space.none
    headers = old.run.headers(), new.run.headers()
    for name, family in _FIELDS.items():
        space.check_time()
        first, second = (fields[name] for fields in headers)
        both = before & after & space.family.get(family, space.all)
        moved |= both & _unequal(space, first, second)
        unclear |= both & (first.unknown ^ second.unknown)
    return Difference(
        after & ~before, before & ~after, space.unlisted(moved), space.unlisted(unclear)
    )


def _left_to_hafw(model: GatewayModel) -> Packets:
    """Return the packets that a cluster treats in its own way, whatever a single router did.

    Those go to a BACKUP or to hafw's ports, are always accepted, or would lose a node's address.
    """
    space = model.space
    run = model.run
    cluster = model.site.cluster
    nodes = (at for at, (owner, _) in model.traffic.gateways.items() if owner in cluster.nodes)
    addresses = of_values(nodes)
    backups = without(addresses, model.network.local)
    ports = cluster.lease.port, cluster.sync.port, cluster.sync.snapshot_port, cluster.raft.port
    own = of_values((*ports, cluster.self_test.port, cluster.self_test.probe_port))
    found = space.services(union([of_ports("tcp", own), of_ports("udp", own)]))
    found = (found | model.accepted.of(BUILT_IN)) & run.local
    found |= space.addresses("destination", addresses) & run.state.translated
    found |= space.addresses("destination", backups) | run.state.addressed("destination", backups)
    return space.possibly(found)


def _unequal(space: Space, first: Value, second: Value) -> Packets:
    """Return the packets for which two values are known, and differ."""
    return space.union(
        shared & ~space.equal(bits, other)
        for where, bits in first.numbers()
        for there, other in second.numbers()
        if bits != other and (shared := where & there).satisfiable()
    )

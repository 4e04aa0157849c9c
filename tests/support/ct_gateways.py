"""Access to the conntrack tables of two gateways that do not synchronize with each other."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from hafw.base.flow import FlowEntry, FlowKey
from hafw.kernel.netns import entered
from sync.conntrack.replies import EventKind
from sync.conntrack.requests import build_create
from sync.conntrack.sockets import EventSocket, RequestSocket
from sync.wire.delta import Upsert, Version
from sync.wire.delta_codec import decode_deltas, encode_delta
from tests.support.ct_namespaces import World
from tests.support.network import inside


@dataclass
class Gateways:
    """Request sockets for both gateways, and an event socket for gateway a."""

    net: World
    events: EventSocket
    requests_a: RequestSocket
    requests_b: RequestSocket

    def heard(self, proto):
        """Return the only flow of `proto`, as the latest event on gateway a reported it."""
        known: dict[FlowKey, FlowEntry] = {}
        for event in self.events.drain(1000):
            if event.entry.key.orig.proto != proto:
                continue
            if event.kind is EventKind.DESTROY:
                known.pop(event.entry.key, None)
            else:
                known[event.entry.key] = event.entry
        (entry,) = known.values()
        return entry

    def replicate(self, entry):
        """Pass an entry through the delta codec and create it on gateway b."""
        (delta,) = decode_deltas(encode_delta(Upsert(entry, 1, Version(1, 1))))
        assert isinstance(delta, Upsert)
        assert self.requests_b.execute([build_create(delta.entry, hold_s=900)]) == [0]

    def move_to_b(self):
        self.net.carry(self.net.b)


@contextmanager
def gateways_of(net):
    net.carry(net.a)
    with ExitStack() as stack:
        for name in (net.a, net.b):
            inside(name, "conntrack", "-F")
        with entered(net.a):
            events = stack.enter_context(EventSocket())
            requests_a = stack.enter_context(RequestSocket())
        with entered(net.b):
            requests_b = stack.enter_context(RequestSocket())
        yield Gateways(net, events, requests_a, requests_b)

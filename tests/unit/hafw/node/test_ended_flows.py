"""Test the record of ended flows, and when a gateway may trust its copy."""

import math
import random
from functools import reduce

import msgspec
import pytest

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_ICMP,
    IPPROTO_TCP,
    IPPROTO_UDP,
    FlowEntry,
    FlowKey,
    Tuple,
)
from hafw.features.ended.contact import TRUSTED_S, Contact
from hafw.policy.sets import ended_flows
from hafw.policy.sets.ended_flows import IDLE_MS_MAX, EndedRecord, key_of, lifting, record_of


def entry(proto, port=40000, dport=443, family=AF_INET):
    size = 4 if family == AF_INET else 16
    client, vip, server = (bytes([number]) * size for number in (1, 2, 3))
    orig = Tuple(family, proto, client, vip, port, dport)
    return FlowEntry(FlowKey(0, orig), Tuple(family, proto, server, client, dport, port), 0)


def ended(*entries, at_ms=1000):
    return record_of(entries, are_refused=True, now_ms=at_ms)


@pytest.mark.parametrize("family", [AF_INET, AF_INET6])
def test_a_connection_is_barred_in_both_directions_and_a_udp_flow_from_the_server(family):
    tcp = entry(IPPROTO_TCP, family=family)
    udp = entry(IPPROTO_UDP, family=family)
    record = ended(tcp, udp)
    assert set(record.barred_keys()) == set(map(key_of, (tcp.key.orig, tcp.reply, udp.reply)))
    assert [flow.entry() for flow in record.shut_out()] == [udp]


def test_no_peer_is_shut_out_by_a_deletion_or_from_dhcp():
    assert not record_of([entry(IPPROTO_UDP)], are_refused=False, now_ms=1).flows
    assert not ended(entry(IPPROTO_UDP, 68, 67), entry(IPPROTO_ICMP)).flows


def test_a_lift_holds_until_the_next_ending_even_if_that_clock_is_behind():
    first = ended(entry(IPPROTO_UDP), at_ms=5000)
    lift = lifting(first.flows).after(first)
    lifted = first.merged(lift).merged(first)
    assert not list(lifted.barred_keys())
    again = lifted.merged(ended(entry(IPPROTO_UDP), at_ms=10).after(lifted))
    assert again.merged(lift).shut_out()


@pytest.mark.parametrize("seed", range(20))
def test_gateways_reach_the_same_record_in_any_order(monkeypatch, seed):
    monkeypatch.setattr(ended_flows, "FLOWS_MAX", 5)
    rng = random.Random(seed)
    parts = []
    for _ in range(30):
        proto = rng.choice((IPPROTO_TCP, IPPROTO_UDP))
        parts.append(ended(entry(proto, rng.randrange(8)), at_ms=rng.randrange(1, 20)))
        if rng.random() < 0.3:
            parts.append(lifting(parts[-1].shut_out()))
    one, other = (
        reduce(EndedRecord.merged, rng.sample(parts, len(parts)), EndedRecord()) for _ in range(2)
    )
    assert one.flows == other.flows


def test_a_record_that_has_had_to_forget_a_connection_is_incomplete_for_a_while(monkeypatch):
    monkeypatch.setattr(ended_flows, "FLOWS_MAX", 2)
    assert ended(*(entry(IPPROTO_UDP, port) for port in range(3))).is_complete(now_ms=1000)
    record = EndedRecord().merged(ended(*(entry(IPPROTO_TCP, port) for port in range(3))))
    assert len(record.flows) == 2
    assert not record.is_complete(now_ms=1000 + IDLE_MS_MAX)
    assert record.is_complete(now_ms=1001 + IDLE_MS_MAX)


def test_a_damaged_record_is_refused_or_usable():
    rng = random.Random(1)
    whole = msgspec.msgpack.encode(ended(entry(IPPROTO_TCP), entry(IPPROTO_UDP, family=AF_INET6)))
    refused = 0
    for _ in range(2000):
        damaged = bytearray(whole)
        damaged[rng.randrange(len(whole))] = rng.randrange(256)
        try:
            record = msgspec.msgpack.decode(damaged, type=EndedRecord)
        except ValueError:
            refused += 1
            continue
        for flow in record.flows:
            assert flow.entry().reply.family in (AF_INET, AF_INET6)
    assert refused


def current_contact():
    """Return a contact whose record was fetched at second 100."""
    contact = Contact()
    contact.on_poll(0, now=100)
    contact.on_fetched(contact.breaks, asked_at=100)
    return contact


def test_a_gateway_that_has_not_fetched_the_record_knows_nothing():
    contact = Contact()
    contact.on_poll(0, now=100)
    assert not contact.knows_endings(until=100)


def test_a_record_is_trusted_no_longer_than_its_owner_waits():
    contact = current_contact()
    for now, silent_s in ((101, 0), (102, 0), (103, 0.5), (104, 1.5)):
        contact.on_poll(silent_s, now=now)
    assert contact.knows_endings(until=102.5 + TRUSTED_S)
    assert not contact.knows_endings(until=102.6 + TRUSTED_S)
    assert contact.trusts_until() > 102.5 + TRUSTED_S


@pytest.mark.parametrize("polls", [[(math.inf, 101)], [(0.4, 101)], [(0, 105)]])
def test_after_a_break_the_record_must_be_fetched_again(polls):
    contact = current_contact()
    breaks = contact.breaks
    for silent_s, now in polls:
        contact.on_poll(silent_s, now=now)
    contact.on_fetched(breaks, asked_at=100)  # This answer was on its way during the break.
    for now in range(106, 120):
        contact.on_poll(0, now=now)
    assert not contact.knows_endings(until=119)
    contact.on_fetched(contact.breaks, asked_at=119)
    assert contact.knows_endings(until=119)

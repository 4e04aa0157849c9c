"""Test what probe agents measure and detect between two directly connected namespaces."""

import os
import signal
import subprocess
import time

import msgspec
import pytest
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.lab.probes.agent import AgentReply, AgentRequest
from hafw.lab.probes.plan import Addresses, ProbeSet, plan_probes
from hafw.lab.probes.process import LineProcess
from hafw.lab.probes.record import lost_reason, outage_ns
from hafw.lab.timeouts import IdleTimeout
from tests.support.network import Port, batch, cable, namespaces, shell

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root: makes network namespaces"),
]

PREFIX = f"hafw-t-drill-{os.getpid()}-"
INSIDE = (
    Addresses(4, "192.0.2.20", "198.51.100.10", "192.0.2.20", "192.0.2.20"),
    Addresses(6, "2001:db8:1::20", "2001:db8:2::10", "2001:db8:1::20", "2001:db8:1::20"),
)
WAIT_S = 20.0


def spawn(host, argv, options):
    return subprocess.Popen(
        ["nsenter", f"--net=/run/netns/{PREFIX}{host}", "--", *argv], **options
    )


@pytest.fixture(scope="module")
def wired():
    with namespaces(f"{PREFIX}client", f"{PREFIX}server") as (client, server):
        own = "192.0.2.10/24", "192.0.2.20/24", "2001:db8:1::10/64", "2001:db8:1::20/64"
        cable(
            Port(client, "c0", own), Port(server, "s0", ["198.51.100.10/24", "2001:db8:2::10/64"])
        )
        batch(client, "route add 198.51.100.0/24 dev c0", "route add 2001:db8:2::/64 dev c0")
        batch(server, "route add 192.0.2.0/24 dev s0", "route add 2001:db8:1::/64 dev s0")
        yield


@pytest.fixture
def probes(wired):
    probe_set = ProbeSet(spawn, INSIDE, plan_probes(INSIDE, octets_s=2_000_000))
    probe_set.start()
    yield probe_set
    probe_set.close()


def wait_for(probes, what, claim):
    patience = IdleTimeout(WAIT_S)
    while True:
        snapshot = probes.snapshot()
        if claim(snapshot):
            return snapshot
        assert not patience.is_over, f"{what}: {describe(snapshot)}"
        time.sleep(0.05)


def describe(snapshot):
    return {f.flow: (f.state, f.exchanges, f.wrong) for f in snapshot.flows.values()}


def all_open(snapshot):
    return all(flow.exchanges > 3 for flow in snapshot.flows.values())


def reasons(probes, before, after):
    found = {}
    for probe in probes.probes:
        flow = probe.spec.flow
        found[f"{probe.name} v{probe.spec.family}"] = lost_reason(
            before.flows[flow], after.flows[flow], exchanges=probe.exchanges_min, bound_s=1
        )
    return found


def udp_v4(probes):
    return next(p for p in probes.probes if p.name == "snat udp" and p.spec.family == 4)


def test_every_kind_of_flow_moves_checked_bytes(probes):
    before = wait_for(probes, "flows open", all_open)

    def moved(now):
        return all(
            now.flows[probe.spec.flow].octets - before.flows[probe.spec.flow].octets > 2_000_000
            if probe.is_stream
            else now.flows[probe.spec.flow].exchanges > 1000 or probe.spec.kind != "udp"
            for probe in probes.probes
        )

    wait_for(probes, "2 MB a stream, 1000 exchanges by UDP", moved)
    probes.exchange()
    after = wait_for(
        probes, "answers", lambda now: set(reasons(probes, before, now).values()) == {""}
    )
    # A snapshot is dated before the agents answer.
    took_s = (time.clock_gettime_ns(time.CLOCK_BOOTTIME) - before.taken_ns) / 1e9
    for probe in probes.probes:
        flow = after.flows[probe.spec.flow]
        grown = flow.octets - before.flows[probe.spec.flow].octets
        if probe.is_stream:
            assert grown < 2_000_000 * (1 + took_s), probe.name  # Paced at 2 MB/s.
        elif probe.spec.kind == "udp":
            exchanges = flow.exchanges - before.flows[probe.spec.flow].exchanges
            assert exchanges <= 1000 * took_s + 200, probe.name
    assert after.strangers == ()


def test_a_cut_is_an_outage_of_its_length_and_no_flow_is_lost(probes, tmp_path):
    before = wait_for(probes, "flows open", all_open)
    start_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    shell(f"ip netns exec {PREFIX}client nft -f {drop_file(tmp_path)}")
    probes.snapshot()  # A late agent first reads the answers from before the cut.
    time.sleep(0.15)
    shell(f"ip netns exec {PREFIX}client nft delete table inet cut")
    healed_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    time.sleep(0.05)
    middle = probes.snapshot()
    probes.exchange()  # After the snapshot, so that the answers count as new.
    after = wait_for(
        probes, "flows alive", lambda now: not any(reasons(probes, middle, now).values())
    )
    worst_ms = outage_ns(after.flows[udp_v4(probes).spec.flow], start_ns, after.taken_ns) / 1e6
    # The next answer comes a tick and a round trip later; the rest is for a slow machine.
    assert 140 < worst_ms < (healed_ns - start_ns) / 1e6 + 2000
    for probe in probes.probes:
        flow = after.flows[probe.spec.flow]
        assert flow.state == "open"
        assert flow.wrong == 0
        if probe.spec.kind in ("udp", "icmp"):
            assert flow.sent > flow.exchanges
            assert before.flows[probe.spec.flow].exchanges < flow.exchanges


def test_an_agent_that_pauses_loses_no_datagram(probes):
    flow = udp_v4(probes).spec.flow
    before = wait_for(probes, "flows open", all_open).flows[flow].sent
    server = probes._agents["server"].pid
    os.kill(server, signal.SIGSTOP)
    time.sleep(1)
    os.kill(server, signal.SIGCONT)
    wait_for(probes, "more answers", lambda now: now.flows[flow].exchanges > before + 2000)
    last = probes.final().flows[flow]
    assert last.exchanges == last.sent


def drop_file(folder):
    path = folder / "cut.nft"
    path.write_text(
        "table inet cut {\n"
        " chain out {\n  type filter hook output priority 0; policy drop;\n }\n"
        " chain in {\n  type filter hook input priority 0; policy drop;\n }\n}\n"
    )
    return str(path)


def test_a_dead_cable_loses_every_flow_and_says_why(probes, tmp_path):
    wait_for(probes, "flows open", all_open)
    shell(f"ip netns exec {PREFIX}client nft -f {drop_file(tmp_path)}")
    try:
        time.sleep(0.1)
        before = probes.snapshot()
        probes.exchange()
        time.sleep(0.5)
        found = reasons(probes, before, probes.snapshot())
    finally:
        shell(f"ip netns exec {PREFIX}client nft delete table inet cut")
    assert all("no answer within 1 s" in why for why in found.values()), found


def test_a_peer_that_is_not_the_vip_is_wrong(wired):
    direct = tuple(
        replace(place, client=client)
        for place, client in zip(INSIDE, ("192.0.2.10", "2001:db8:1::10"), strict=True)
    )
    probe_set = ProbeSet(spawn, direct, plan_probes(direct, octets_s=1_000_000))
    try:
        probe_set.start()
        snapshot = wait_for(
            probe_set,
            "wrong peers are noticed",
            lambda now: sum(flow.wrong > 0 for flow in now.flows.values()) == 10,
        )
    finally:
        probe_set.close()
    wrong = {probe.name for probe in probe_set.probes if snapshot.flows[probe.spec.flow].wrong}
    # ICMP is missing because the kernel answers it without checking the peer.
    assert wrong == {"snat udp", "snat tcp-echo", "snat tcp-idle", "snat tcp-up", "snat tcp-down"}
    whys = " ".join(flow.wrong_why for flow in snapshot.flows.values())
    assert "the peer is seen as 192.0.2.10, not" in whys


def test_a_reset_connection_is_lost_with_its_reason(probes):
    before = wait_for(probes, "flows open", all_open)
    shell(f"ip netns exec {PREFIX}server ss -K dport = 8080")
    after = wait_for(
        probes,
        "DNAT echo flows fail",
        lambda now: sum(flow.state == "failed" for flow in now.flows.values()) >= 2,
    )
    found = reasons(probes, before, after)
    assert "failed: " in found["dnat tcp-echo v4"]


def test_an_agent_refuses_what_it_cannot_do_and_survives(wired):
    agent = LineProcess(spawn, "client", "hafw.lab.probes.agent")
    try:
        for line, words in (
            (b"{", "Input data was truncated"),
            (b'{"op": "dance"}', "unknown request: dance"),
            (
                msgspec.json.encode(AgentRequest("serve", addresses=["203.0.113.1"], port=7)),
                "assign",
            ),
        ):
            answer = msgspec.json.decode(agent.ask(line, timeout_s=WAIT_S), type=AgentReply)
            assert words in answer.error
        answer = msgspec.json.decode(
            agent.ask(b'{"op": "report"}', timeout_s=WAIT_S), type=AgentReply
        )
        assert answer.error == ""
    finally:
        agent.close()


def test_a_child_that_dies_is_reported_with_its_last_words(wired):
    child = LineProcess(spawn, "client", "hafw.lab.no_such_module")
    try:
        with pytest.raises(StateError, match=r"ended with code 1: .*No module named"):
            child.ask(b"{}", timeout_s=WAIT_S)
    finally:
        child.close()

"""Test that idle connections become strict after a takeover, and that probes end none."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from hafw.base.flow import WINDOW_PROBE_ACK
from sync.groups.table_pass import is_liberal
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import OUTSIDE, dial, helper_world, listener
from tests.support.network import inside
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
PLAIN, REJECTING, DROPPING = 8080, 8081, 8082
FIREWALL = f"""
table inet host {{
  chain in {{
    type filter hook input priority 0;
    tcp dport {REJECTING} tcp ackseq {WINDOW_PROBE_ACK} reject with tcp reset
    tcp dport {DROPPING} tcp ackseq {WINDOW_PROBE_ACK} drop
  }}
}}
"""


def test_idle_connections_become_strict_or_stay_unharmed():
    with helper_world() as world, ExitStack() as stack:
        rule = f"add rule inet helpers forward tcp dport {{ {REJECTING}, {DROPPING} }} accept"
        inside(world.cluster[1].space, "nft", rule)
        pairs = []
        for version, address in OUTSIDE.items():
            for port in (PLAIN, REJECTING, DROPPING):
                with listener(world.outside, version, address, port, socket.SOCK_STREAM) as own:
                    client = stack.enter_context(dial(world.inside, version, address, port))
                    server = stack.enter_context(own.accept()[0])
                server.settimeout(5)
                pairs.append((client, server))
        world.replicated()
        inside(world.outside, "nft", "-f", "-", stdin=FIREWALL)
        world.power_cut()
        holder = world.cluster[2]
        holder.wait_synced()
        world.passed(2)

        def liberal_ports():
            entries = holder.table().values()
            return sorted(entry.key.orig.dport for entry in entries if is_liberal(entry))

        wait_for("strict", lambda: liberal_ports() == [REJECTING] * 2 + [DROPPING] * 2, 15)
        assert "packets 2 " in inside(holder.space, "nft", "list chain inet helpers raw")
        assert [(entry.timeout_s or 0) > 3_600 for entry in holder.table().values()] == [True] * 6
        inside(world.outside, "nft", "delete table inet host")
        for client, server in pairs:
            both_ways(client, server, 1_000_000)

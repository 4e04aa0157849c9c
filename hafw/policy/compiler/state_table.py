"""Table hafw_state: the block lists that survive a change of policy. Pure.

An operator or an intrusion detector fills its sets (``nft add element inet hafw_state blocked4 {
192.0.2.66 timeout 1h }``). A load keeps the sets and counters and rewrites only the rules. The
rules are here because a set cannot be used from another table.

Even an empty set is looked up for each packet. A rule that hafwd added only when its set fills
would let packets pass after ``nft add element`` has returned. Accepting on inverted lookups
would be slightly faster, but older kernels then ignore a catch-all element (nft_lookup_eval).
"""

from __future__ import annotations

from hafw.policy.compiler.expressions import DROP, TableWriter, count, payload

TABLE = "hafw_state"
COUNTERS = {"blocked": "packets from addresses in blocked4 and blocked6"}


def state_table() -> TableWriter:
    """Build table hafw_state, with the sets of blocked addresses and the rules that drop them."""
    table = TableWriter(TABLE)
    for name in COUNTERS:
        table.counter(name)
    table.set("blocked4", "ipv4_addr", [], flags=["timeout"])
    table.set("blocked6", "ipv6_addr", [], flags=["timeout"])
    table.base_chain("raw_prerouting", "prerouting", -310)
    table.rule("raw_prerouting", payload("ip", "saddr", "@blocked4"), count("blocked"), DROP)
    table.rule("raw_prerouting", payload("ip6", "saddr", "@blocked6"), count("blocked"), DROP)
    # `hafwctl set` accepts networks and needs its own sets: a kept set cannot change its flags.
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = f"live_blocked{family}"
        table.set(name, f"ipv{family}_addr", [], flags=["interval", "timeout"])
        table.rule(
            "raw_prerouting", payload(protocol, "saddr", f"@{name}"), count("blocked"), DROP
        )
    return table

"""Severity and remedy of an alarm, found by its words, frozen as they were released."""

from __future__ import annotations

import re

FAILURE = "failure"
LOOK = "look"

_LOOK: tuple[tuple[str, str], ...] = (
    (r"\(\d+ s ago(, \d+ times by now)?\)$", ""),  # hafwd has mended it.
    (r" is damped", ""),
    (r"of the policy is on trial", "hafwctl policy confirm, or hafwctl policy rollback"),
    (r"taken unsynced, because", ""),
    (r"other nftables chains may drop", "nft list ruleset; accept there what hafw's policy does"),
    (r"came and went \d+ times", ""),
    (r"datagrams of more than \d+ bytes do not reach", ""),
    (r"multicast to .* does not reach", ""),
    (r"digests differ from the holder's after", ""),
    (r"the ct mark of \d+ replicas was changed|had lost their ct mark|left it unheard", ""),
    (r"^the lease loop (is not real-time|cannot be bound)|memory of the lease loop", ""),
    (r"the lease of \d+ ms is too short for this machine", "hafwctl timers"),
    (r"^the clock runs|^metrics: ", ""),
    (r"^the voters: ", "hafwctl cluster voters"),
    (r"should leave this node and cannot", "hafwctl cluster groups"),
)


_KEYS = "--force --from COPY && systemctl restart hafwd (COPY: the key folder of another node)"
_OTHER_KEYS = re.compile(r"(gateway|witness) (\S+) has other keys than the other nodes")
_DIFFERENT_KEYS = re.compile(r"\S+ and \S+ have different keys")


def remedy_of(alarm: str) -> tuple[str, str]:
    """Severity, and what to type; empty if the text itself says it, or nothing is to be done."""
    if wrong := _OTHER_KEYS.match(alarm):
        role, node = wrong.groups()
        witness = " --witness" if role == "witness" else ""
        return FAILURE, f"on {node}: hafwctl key init --node {node}{witness} {_KEYS}"
    if _DIFFERENT_KEYS.match(alarm):
        return FAILURE, f"on the one that is not ACTIVE: hafwctl key init --node NODE {_KEYS}"
    for pattern, do in _LOOK:
        if re.search(pattern, alarm):
            return LOOK, do
    return FAILURE, ""


_CARRIER = re.compile(r"no carrier on ([^;\s]+)")


def unfit_remedy(node: str, reason: str) -> tuple[str, str]:
    """Why `node` cannot forward, and what to type, which leased says in one line."""
    if dead := _CARRIER.search(reason):
        return reason, f"on {node}: ip link set {dead[1]} up; if it is up: cable, switch port"
    text, _, do = reason.partition(": ")
    return text, f"on {node}: {do}" if do else ""

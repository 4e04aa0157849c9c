"""How grave an alarm is, and what to type where its own text does not say. Pure.

`FAILURE`: something is broken now, be it what forwards or what should take over. `LOOK`: all
works, and somebody should have a look at it some time: it mends itself, or is over. Alarms are
sentences of the daemons; what is not known here is a failure.
"""

from __future__ import annotations

import re

FAILURE, LOOK = "failure", "look"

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
    (r"^the program wg is not installed", "apt-get install wireguard-tools"),
    (r"should leave this node and cannot", "hafwctl cluster groups"),
)


_KEYS = "--force --from COPY && systemctl restart hafwd (COPY: the key folder of another node)"
_OTHER_KEYS = re.compile(r"(gateway|witness) ([\w-]+) has other keys than the other nodes")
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


_FIXED_ADVICE = frozenset(
    (
        *(do for _, do in _LOOK),
        "on another node: hafwctl status",
        "look at cable, switch port and driver, at both ends: ip -s link; dmesg",
    )
)
_DEVICE, _ADDRESS = r"\w[\w.@-]{0,14}", r"[0-9a-f]*[.:][0-9a-f.:]+(?:/\d+)?"
_FOREIGN_CHAIN = r"(?:ip6?|inet|bridge) (?!hafw)\w[\w.-]* \w[\w.-]*"
"""Never one of hafw's own: a peer must not get the operator to open the policy."""
_ADVICE_FOR_ITSELF = re.compile(
    r"hafwctl status"
    r"|(?:hafwd \w+ it, or: )?systemctl restart hafwd(?:; what it says: journalctl -u hafwd)?"
    r"|kill -CONT \d+"
    r"|ip6?tables -P FORWARD ACCEPT"
    rf"|nft 'add chain {_FOREIGN_CHAIN} \{{ policy accept; \}}'"
    rf"|take that rule out: nft -a list chain {_FOREIGN_CHAIN}"
    rf"|ip link set {_DEVICE} up(?:; if it is up: cable, switch port)?"
    rf"|ip -br link; create {_DEVICE} again, or correct or remove it in cluster\.yaml"
    rf"|ip (?:addr|route) add {_ADDRESS} dev {_DEVICE}"
    rf"|ip (?:-6 )?route add default via (?:{_ADDRESS}"
    r"|ROUTER \(ROUTER: see `ip (?:-6 )?route` on another gateway\))"
    rf"|sysctl -w net\.ipv[46]\.(?:ip_forward|conf\.{_DEVICE}\.forwarding)=1",
    re.ASCII,
)
_ADVICE_ABOUT_OTHERS = re.compile(
    r"if [\w-]+ is up, there: journalctl -u hafwd"
    r"|a majority of the \d+ voters is needed, and [\w-]+ does not hear [\w-]+(?: and [\w-]+)*: "
    r"start them, or mend the links to them"
    rf"|on ([\w-]+): hafwctl key init --node \1(?: --witness)? {re.escape(_KEYS)}"
    rf"|on the one that is not ACTIVE: hafwctl key init --node NODE {re.escape(_KEYS)}",
    re.ASCII,
)


def is_known_advice(do: str, sender: str) -> bool:
    """Tell whether advice in the report of `sender` is a sentence of this release.

    Only names, addresses and numbers may vary. For any other advice, the operator is sent to
    `hafwctl status` on that node.
    """
    command = do.removeprefix(f"on {sender}: ")
    if command != do and _ADVICE_FOR_ITSELF.fullmatch(command):
        return True
    return do in _FIXED_ADVICE or bool(_ADVICE_ABOUT_OTHERS.fullmatch(do))


_CARRIER = re.compile(r"no carrier on ([^;\s]+)")
_NO_INTERFACE = re.compile(r"there is no interface ([^;\s]+)")


def missing_interface_remedy(device: str) -> str:
    """Return the advice for an interface that cluster.yaml names and the machine lacks."""
    return f"ip -br link; create {device} again, or correct or remove it in cluster.yaml"


def unfit_remedy(node: str, reason: str) -> tuple[str, str]:
    """Why `node` cannot forward, and what to type, which leased says in one line."""
    if missing := _NO_INTERFACE.search(reason):
        return reason, f"on {node}: {missing_interface_remedy(missing[1])}"
    if dead := _CARRIER.search(reason):
        return reason, f"on {node}: ip link set {dead[1]} up; if it is up: cable, switch port"
    text, _, do = reason.partition(": ")
    return text, f"on {node}: {do}" if do else ""

"""Drills in which a node loses something that it needs to forward. Shell."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from hafw.conditions import fitness
from hafw.errors import RefusedError
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import DRILL_GROUP
from hafw.lab.probes.plan import lab_addresses

OUT_S = 1.0
SAID_S = 5.0
"""For a busy machine; leased hears it within some milliseconds."""


@dataclass(frozen=True, slots=True)
class Loss:
    """Of one thing: `words` for people, the commands that take it away and put it back (empty:
    hafwd does), and the code leased gives. `route`: the lab's gateways have it for this drill
    alone, and what takes it from them again. `found_by_hafwd`: and by nobody else."""

    words: str
    lose: str
    mend: str
    said: str
    route: str = ""
    found_by_hafwd: bool = False


_ROUTE = "IPv{} default route gone"
LOSSES = {
    "forwarding": Loss(
        "IPv4 forwarding off",
        "sysctl -w net.ipv4.ip_forward=0",
        "sysctl -w net.ipv4.ip_forward=1",
        fitness.FORWARDING_OFF.code,
    ),
    "forwarding6": Loss(
        "IPv6 forwarding off",
        "sysctl -w net.ipv6.conf.all.forwarding=0",
        "sysctl -w net.ipv6.conf.all.forwarding=1",
        fitness.FORWARDING_OFF.code,
    ),
    "address": Loss(
        "own address on lan gone",
        "ip address del {own} dev {device}",
        "ip address replace {own} dev {device}",
        fitness.ADDRESS_MISSING.code,
    ),
    "vip": Loss(
        "VIP gone",
        "ip address del {vip} dev {virtual}",
        "ip address replace {vip} dev {virtual}",
        fitness.VIP_MISSING.code,
    ),
    "device": Loss(
        "virtual MAC device down",
        "ip link set {virtual} down",
        "",  # Without its IPv6 addresses it would be a half repair: hafwd's.
        fitness.VMAC_DOWN.code,
    ),
    "policy": Loss("nftables ruleset flushed", "nft flush ruleset", "", fitness.NO_POLICY.code),
    "chain": Loss(
        "foreign chain drops new flows",
        "nft add table ip filter ; add chain ip filter FORWARD "
        "{{ type filter hook forward priority 0 ; policy drop ; }}",
        "nft delete table ip filter",
        fitness.IPTABLES_DROPS_FLOWS.code,
        found_by_hafwd=True,
    ),
    "network": Loss(
        "route to lan gone",
        "ip route del {network} dev {device}",
        "ip route replace {network} dev {device}",
        fitness.ROUTE_MISSING.code,
    ),
    "route": Loss(
        _ROUTE.format(4),
        "ip route del default",
        "ip route replace default via {router}",
        fitness.DEFAULT_ROUTE_MISSING.code,
        "ip route flush exact 0.0.0.0/0",
    ),
    "route6": Loss(
        _ROUTE.format(6),
        "ip -6 route del default",
        "ip -6 route replace default via {router6}",
        fitness.DEFAULT_ROUTE_MISSING.code,
        "ip -6 route flush exact ::/0",
    ),
}


class _Commands:
    """Run on a gateway, with the lab's names in them."""

    def __init__(self, conductor: Conductor, loss: Loss) -> None:
        self._conductor, self._loss = conductor, loss

    def fill(self, text: str, node: str) -> str:
        config = self._conductor.lab.config
        group, port = config.groups[DRILL_GROUP], config.nodes[node].segments["lan"]
        four, six = lab_addresses(config)
        return text.format(
            device=port.device,
            own=port.addresses[0],
            network=port.addresses[0].network,
            virtual=group.device("lan"),
            vip=f"{group.vips['lan'][0]}/32",
            router=four.server,
            router6=six.server,
        )

    def run(self, text: str, node: str) -> int:
        """CLOCK_BOOTTIME ns just before; nothing is done if there is no command."""
        return self._conductor.faults.run(node, self.fill(text, node)) if text else 0

    def gateways(self) -> list[str]:
        """The ACTIVE one first."""
        active = self._conductor.sight.holder().node
        return [active, *self._conductor.sight.others(active)]

    @contextmanager
    def routes(self) -> Iterator[None]:
        """Both have the route. Who has none while the other has one is unfit: never the ACTIVE
        node, or the group would move before the fault or after it."""
        for node in self.gateways() if self._loss.route else ():
            self.run(self._loss.mend, node)
        try:
            yield
        finally:
            for node in self.gateways()[::-1] if self._loss.route else ():
                self.run(self._loss.route, node)


def unfit(conductor: Conductor, variant: str) -> None:
    """The ACTIVE node loses it."""
    loss = LOSSES[variant]
    commands = _Commands(conductor, loss)
    with commands.routes():
        active = conductor.sight.holder().node
        conductor.fault(
            f"{loss.words}, on {active}",
            lambda node: commands.run(loss.lose, node),
            takeover="must",
            # It gives its lease up, as in a move: until the deadline it may accept.
            commanded=True,
        )
        time.sleep(OUT_S)
        taker = conductor.sight.holder().node
        commands.run(loss.mend, active)
        conductor.returned()
        conductor.require("no fail-back", conductor.sight.holder().node == taker)


def unfit_backup(conductor: Conductor, variant: str) -> None:
    """The BACKUP loses it, and its hafwd, which might mend it, does not run: unless it is needed
    to find out."""
    loss, sight, faults = LOSSES[variant], conductor.sight, conductor.faults
    commands = _Commands(conductor, loss)
    with commands.routes():
        active, backup = commands.gateways()
        if not loss.found_by_hafwd:
            faults.stop(backup, "hafwd")
        conductor.fault(
            f"{loss.words}, on {backup}",
            lambda _: commands.run(loss.lose, backup),
            takeover="never",
        )
        reasons = partial(sight.leased_conditions, backup, loss.said)
        conductor.await_claim("it says why", SAID_S, lambda: bool(reasons()))
        refusal = ""
        try:
            faults.move(active, backup)
        except RefusedError as error:
            refusal = str(error)
        named = any(reason.text in refusal for reason in reasons())
        conductor.require("a move there is refused with the reason", named)
        commands.run(loss.mend, backup)
        faults.thaw()
        conductor.returned()

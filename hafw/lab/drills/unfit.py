"""Drills in which a node loses something that it needs in order to forward."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal

from hafw.base.conditions import fitness
from hafw.base.errors import RefusedError
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import DRILL_GROUP, wan_routers
from hafw.lab.topology import set_routes

OUT_S = 1.0
CONDITION_TIMEOUT_S = 5.0
"""How long to wait for the condition. hafw-leased needs milliseconds unless the machine is
busy.
"""


@dataclass(frozen=True, slots=True)
class FitnessFault:
    """One way to make a gateway unfit to forward.

    `words` describes it. `lose` is the command that causes it, and `mend` the command that repairs
    it, or "" if hafwd does. `said` is the condition code that hafw-leased reports. If `route` is
    set, the drill first adds a default route, and this command removes it afterwards.
    `found_by_hafwd` means that only hafwd detects the fault.
    """

    words: str
    lose: str
    mend: str
    said: str
    route: str = ""
    found_by_hafwd: bool = False
    needs: Literal["", "ethernet"] = ""


_ROUTE = "the IPv{} default route is removed"
FITNESS_FAULTS = {
    "forwarding": FitnessFault(
        "IPv4 forwarding is switched off",
        "sysctl -w net.ipv4.ip_forward=0",
        "sysctl -w net.ipv4.ip_forward=1",
        fitness.FORWARDING_OFF.code,
    ),
    "forwarding6": FitnessFault(
        "IPv6 forwarding is switched off",
        "sysctl -w net.ipv6.conf.all.forwarding=0",
        "sysctl -w net.ipv6.conf.all.forwarding=1",
        fitness.FORWARDING_OFF.code,
    ),
    "address": FitnessFault(
        "its own address on lan is removed",
        "ip address del {own} dev {device}",
        "ip address replace {own} dev {device}",
        fitness.ADDRESS_MISSING.code,
    ),
    "vip": FitnessFault(
        "a VIP is removed",
        "ip address del {vip} dev {virtual}",
        "ip address replace {vip} dev {virtual}",
        fitness.VIP_MISSING.code,
    ),
    "device": FitnessFault(
        "a virtual MAC interface is set down",
        "ip link set {virtual} down",
        "",  # hafwd repairs this, because the IPv6 addresses must be restored too.
        fitness.VMAC_DOWN.code,
    ),
    "policy": FitnessFault(
        "the nftables ruleset is flushed", "nft flush ruleset", "", fitness.NO_POLICY.code
    ),
    "chain": FitnessFault(
        "another program's chain drops new flows",
        "nft add table ip filter ; add chain ip filter FORWARD "
        "{{ type filter hook forward priority 0 ; policy drop ; }}",
        "nft delete table ip filter",
        fitness.IPTABLES_DROPS_FLOWS.code,
        found_by_hafwd=True,
    ),
    "network": FitnessFault(
        "the route to lan is removed",
        "ip route del {network} dev {device}",
        "ip route replace {network} dev {device}",
        fitness.ROUTE_MISSING.code,
        needs="ethernet",
    ),
    "route": FitnessFault(
        _ROUTE.format(4),
        "ip route del default",
        "ip route replace default via {router}",
        fitness.DEFAULT_ROUTE_MISSING.code,
        "ip route flush exact 0.0.0.0/0",
    ),
    "route6": FitnessFault(
        _ROUTE.format(6),
        "ip -6 route del default",
        "ip -6 route replace default via {router6}",
        fitness.DEFAULT_ROUTE_MISSING.code,
        "ip -6 route flush exact ::/0",
    ),
}


class _Commands:
    """A runner for a fault's command templates on the lab's gateways."""

    def __init__(self, conductor: Conductor, loss: FitnessFault) -> None:
        self._conductor = conductor
        self._loss = loss

    def fill(self, text: str, node: str) -> str:
        """Substitute a node's interface names and addresses into a command template."""
        config = self._conductor.lab.config
        group = config.groups[DRILL_GROUP]
        port = config.nodes[node].segments["lan"]
        with_vip = "lan" if group.vips["lan"] else "wan"
        return text.format(
            device=port.device,
            own=port.addresses[0],
            network=port.addresses[0].network,
            virtual=group.device(with_vip),
            vip=f"{group.vips[with_vip][0]}/32",
            **wan_routers(self._conductor.lab, node),
        )

    def run(self, text: str, node: str) -> int:
        """Run a command template on a node and return the time just before; 0 if it is empty."""
        return self._conductor.faults.run(node, self.fill(text, node)) if text else 0

    def repair(self, node: str) -> None:
        """Undo the fault on a node, and restore the routes that the kernel removed with it."""
        self.run(self._loss.mend, node)
        set_routes(self._conductor.lab.topology.host(node))

    def gateways(self) -> list[str]:
        """Return the names of all gateways, the ACTIVE one first."""
        active = self._conductor.observer.holder().node
        return [active, *self._conductor.observer.others(active)]

    @contextmanager
    def routes(self) -> Iterator[None]:
        """Give all gateways the default route that the drill needs while the block runs.

        A gateway is unfit if it lacks a route that its peer has. The ACTIVE node therefore gets
        the route first and loses it last, or the group would move outside the fault. On a
        routed WAN the gateways have the route already.
        """
        needed = self._loss.route and "wan" not in self._conductor.lab.config.routed.segments
        for node in self.gateways() if needed else ():
            self.run(self._loss.mend, node)
        try:
            yield
        finally:
            for node in self.gateways()[::-1] if needed else ():
                self.run(self._loss.route, node)


def unfit(conductor: Conductor, variant: str) -> None:
    """Make the ACTIVE node unfit to forward, and require a failover and no failback."""
    loss = FITNESS_FAULTS[variant]
    commands = _Commands(conductor, loss)
    with commands.routes():
        active = conductor.observer.holder().node
        conductor.fault(
            f"{loss.words}, on {active}",
            lambda node: commands.run(loss.lose, node),
            takeover="must",
            # As in a planned move, the node releases its lease and may accept until the deadline.
            commanded=True,
        )
        time.sleep(OUT_S)
        new_holder = conductor.observer.holder().node
        commands.repair(active)
        conductor.await_recovery()
        conductor.require("no failback", conductor.observer.holder().node == new_holder)


def unfit_backup(conductor: Conductor, variant: str) -> None:
    """Make the BACKUP unfit, and require that it reports why and that a move to it is refused.

    Its hafwd is stopped so that it cannot repair the fault, unless hafwd is needed to detect it.
    """
    loss = FITNESS_FAULTS[variant]
    observer = conductor.observer
    faults = conductor.faults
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
        reasons = partial(observer.leased_conditions, backup, loss.said)
        conductor.await_claim(
            "it reports the reason", CONDITION_TIMEOUT_S, lambda: bool(reasons())
        )
        refusal = ""
        try:
            faults.move(active, backup)
        except RefusedError as error:
            refusal = str(error)
        named = any(reason.text in refusal for reason in reasons())
        conductor.require("a move there is refused with the reason", named)
        commands.repair(backup)
        faults.thaw()
        conductor.await_recovery()

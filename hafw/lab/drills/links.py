"""Drills that cut, unplug or delay the cables of gateways and of the witness."""

from __future__ import annotations

import time

from hafw.base.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.base.errors import StateError
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import DRILL_GROUP
from hafw.lab.drills.steps import COMMAND_T, UPSTREAM_T
from hafw.lab.switch import Direction
from hafw.lab.timeouts import wait_until

OUT_S = 1.0
"""How long a fault stays in place after the failover."""
PAUSE_S = 10.0
SLOW_MS = 20.0
"""The delay in each direction, so that a round trip takes 40 ms."""
SHOWN_BOUND_S = 5.0
RESTART_BOUND_S = 20.0


def carrier(conductor: Conductor, variant: str) -> None:
    """Unplug the ACTIVE node's cable to segment `variant`; require a failover and no failback."""
    lab = conductor.lab
    faults = conductor.faults
    active = conductor.observer.holder().node
    device = lab.config.nodes[active].segments[variant].device
    conductor.fault(
        f"carrier loss of {device} on {active}",
        lambda node: faults.unplug(node, device),
        takeover="must",
        # As in a planned move, the node releases its lease and may accept until the deadline.
        commanded=True,
    )
    time.sleep(OUT_S)
    new_holder = conductor.observer.holder().node
    faults.plug_in(active, device)
    conductor.await_recovery()
    conductor.require("no failback", conductor.observer.holder().node == new_holder)


def segment(conductor: Conductor, variant: str) -> None:
    """Cut the ACTIVE node off the LAN while it keeps carrier, and require a failover.

    Variant `checked` relies on an upstream check. Variant `unchecked` moves the group by command,
    as an operator would.
    """
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    checked = "lan" in lab.config.groups[DRILL_GROUP].upstream
    if variant == "checked" and not checked:
        _enable_upstream_check(conductor)
    elif variant == "unchecked" and checked:
        raise StateError("this lab has an upstream check of lan: --variant checked")
    conductor.establish()
    active = observer.holder().node
    (other,) = observer.others(active)
    device = lab.config.nodes[active].segments["lan"].device

    def shown() -> bool:
        return all(observer.path_is_silent(node, "lan") for node in (active, other))

    def move(_active: str) -> int:
        before_ns = faults.cut(active, [device])
        if not wait_until(SHOWN_BOUND_S, shown):
            raise StateError("the gateways do not show that lan is silent")
        faults.move(active, other)
        return before_ns

    if variant == "checked":
        conductor.fault(
            f"lan of {active} dead, its upstream check fails",
            lambda _: faults.cut(active, [device]),
            takeover="must",
            commanded=True,
            within_t=UPSTREAM_T,
        )
        failing = observer.leased_conditions(active, UPSTREAM_CHECK_FAILS.code)
        conductor.require(
            "an alarm gives the reason", any(alarm.fields["segment"] == "lan" for alarm in failing)
        )
        time.sleep(OUT_S)
    else:
        conductor.fault(
            f"lan of {active} dead, moved by command", move, "must", commanded=True,
            within_t=COMMAND_T,
        )  # fmt: skip
    new_holder = observer.holder().node
    faults.heal(active)
    conductor.await_recovery()
    conductor.require("no failback", observer.holder().node == new_holder)


def _enable_upstream_check(conductor: Conductor) -> None:
    """Configure an upstream check of the LAN and restart the gateways one at a time."""
    lab = conductor.lab
    observer = conductor.observer
    active = observer.holder().node
    conductor.machine.check_upstream("lan", conductor.client_address)
    for node in [*observer.others(active), active]:
        old = lab.pids(node)["hafwd"]
        conductor.faults.restart(node)

        def restarted(node: str = node, old: int = old) -> bool:
            return lab.pids(node).get("hafwd") not in (None, old)

        if not wait_until(RESTART_BOUND_S, restarted):
            raise StateError(f"hafwd of {node} did not restart")
        conductor.wait_ready_and_voting(RESTART_BOUND_S)


def sync_link(conductor: Conductor, variant: str) -> None:
    """Cut the ACTIVE node's sync link `variant`; require no failover and working replication."""
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    (backup,) = observer.others(active)
    device = lab.config.nodes[active].links[variant].device

    def heard() -> list[set[str]]:
        return [observer.reachable_over(active, backup), observer.reachable_over(backup, active)]

    before = heard()
    conductor.fault(
        f"{variant} of {active} cut", lambda node: faults.cut(node, [device]), takeover="never"
    )
    conductor.await_claim(
        f"both gateways hear each other over all but {variant}",
        SHOWN_BOUND_S,
        lambda: all(was - now == {variant} for was, now in zip(before, heard(), strict=True)),
    )
    conductor.expect_replica(f"while {variant} is cut")
    faults.heal(active)
    conductor.await_recovery()


def sync_links(conductor: Conductor, variant: str) -> None:
    """Cut all sync links of one gateway, and require that replication continues over a segment.

    `status` on both nodes must name that segment, the BACKUP must stay synced, and a flow opened
    during the cut must get a replica.
    """
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    node = active if variant == "active" else observer.others(active)[0]
    devices = [link.device for link in lab.config.nodes[node].links.values()]
    conductor.fault(
        f"all sync links of {node} cut", lambda _: faults.cut(node, devices), takeover="never"
    )
    (backup,) = observer.others(active)
    conductor.require("deltas run over a segment", bool(observer.detour_segment(active, backup)))
    conductor.require("the BACKUP is synced", observer.is_synced(backup))
    conductor.expect_replica("while all sync links are cut")
    faults.heal(node)
    conductor.await_claim(
        "deltas run over links again",
        SHOWN_BOUND_S,
        lambda: not observer.detour_segment(active, backup),
    )
    conductor.await_recovery()


def sync_links_power(conductor: Conductor, _variant: str) -> None:
    """Cut all sync links, open the flows, then cut the ACTIVE node's power.

    The flows survive only if they were replicated over a segment.
    """
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    (backup,) = observer.others(active)
    faults.cut(active, [link.device for link in lab.config.nodes[active].links.values()])
    over = wait_until(SHOWN_BOUND_S, lambda: bool(observer.detour_segment(active, backup)))
    conductor.establish()
    synced = observer.is_synced(backup)
    conductor.fault(
        f"power cut of {active}, its sync links cut before the flows began",
        faults.silence,
        takeover="must",
    )
    conductor.require("deltas ran over a segment", over)
    conductor.require("the BACKUP was synced", synced)
    time.sleep(OUT_S)
    faults.heal(active)
    conductor.await_recovery()


def no_links(conductor: Conductor, variant: str) -> None:
    """Cut all links of a routed gateway, which has no other path to its peers.

    The gateway still gets packets from the routers, so only its gate keeps it from forwarding.
    """
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    node = active if variant == "active" else observer.others(active)[0]
    devices = [link.device for link in lab.config.nodes[node].links.values()]
    conductor.fault(
        f"all sync links of {node} cut",
        lambda _: faults.cut(node, devices),
        takeover="must" if node == active else "never",
    )
    conductor.await_claim(
        f"no gateway hears {node}",
        SHOWN_BOUND_S,
        lambda: not any(observer.reachable_over(peer, node) for peer in observer.others(node)),
    )
    time.sleep(OUT_S)
    faults.heal(node)
    conductor.await_recovery()


def one_way(conductor: Conductor, variant: str) -> None:
    """Drop a gateway's traffic in one direction; require a failover only if it was ACTIVE."""
    observer = conductor.observer
    faults = conductor.faults
    way, _, role = variant.partition("-")
    direction: Direction = "from" if way == "from" else "to"
    active = observer.holder().node
    node = active if role == "active" else observer.others(active)[0]
    conductor.fault(
        f"silence {direction} {node} ({role.upper()})",
        lambda _: faults.silence(node, direction),
        takeover="must" if role == "active" else "never",
    )
    (other,) = observer.others(node)
    deaf, heard = (other, node) if way == "from" else (node, other)
    conductor.await_claim(
        f"{deaf} does not hear {heard}, which hears it",
        SHOWN_BOUND_S,
        lambda: (
            not observer.reachable_over(deaf, heard) and bool(observer.reachable_over(heard, deaf))
        ),
    )
    time.sleep(OUT_S)
    faults.heal(node)
    conductor.await_recovery()


def witness(conductor: Conductor, variant: str) -> None:
    """Disconnect, pause or delay the witness, and require that the group stays in place.

    With a delayed witness, also cut the ACTIVE node's power and require a failover.
    """
    lab = conductor.lab
    faults = conductor.faults
    name = next((n for n, node in lab.config.nodes.items() if node.role == "witness"), None)
    if name is None:
        raise StateError("this lab has no witness")

    def require_silence() -> None:
        heard = [node for node in lab.gateways if conductor.observer.reachable_over(node, name)]
        conductor.require(f"no gateway hears {name}", not heard)

    if variant == "gone":
        conductor.fault(f"silence of {name}", lambda _: faults.silence(name), takeover="never")
        require_silence()
        faults.heal(name)
    elif variant == "paused":
        conductor.fault(
            f"SIGSTOP of all of {name} for {PAUSE_S:g} s",
            lambda _: faults.freeze(name),
            takeover="never",
            hold_s=PAUSE_S,
        )
        require_silence()
        faults.thaw()
    else:
        conductor.fault(
            f"{name} answers {2 * SLOW_MS:g} ms late",
            lambda _: faults.slow_down(name, SLOW_MS),
            takeover="never",
        )
        active = conductor.observer.holder().node
        conductor.require(
            f"{name} is heard, {2 * SLOW_MS:g} ms late",
            conductor.observer.rtt_ms(active, name) >= 2 * SLOW_MS,
        )
        conductor.fault(f"power cut of {active}", faults.silence, takeover="must")
        time.sleep(OUT_S)
        faults.heal(active)
        faults.speed_up(name)
    conductor.await_recovery()

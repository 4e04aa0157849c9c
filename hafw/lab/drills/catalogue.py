"""The catalogue of all drills, with each variant's fault and required outcome.

`hafwctl drill list` and `docs/internals/outages.md` show these texts, and a test keeps the page
in step. A drill without variants has one row with an empty variant name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from hafw.base.errors import RefusedError
from hafw.config.model import ClusterConfig
from hafw.lab.drills import differs as drill_differs
from hafw.lab.drills import links as drill_links
from hafw.lab.drills import machine as drill_machine
from hafw.lab.drills import moves as drill_moves
from hafw.lab.drills import processes as drill_processes
from hafw.lab.drills import relay as drill_relay
from hafw.lab.drills import routing as drill_routing
from hafw.lab.drills import unfit as drill_unfit
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import (
    COMMAND_T,
    GIVEN_UP_T,
    HELD_UP_T,
    SMALL_LOSS_T,
    TAKEN_T,
    UPSTREAM_T,
)
from hafw.lab.files import RoutingKind

STREAM_OCTETS_S = 2_000_000
STREAM_OCTETS_S_MOVING = 4_000_000
"""The stream rate of there-and-back, which waits for a data volume between its moves."""

Plan = tuple[str, str]
"""One planned run, as (drill name, variant name)."""
Need = Literal["", "ethernet", "routed", "static", "bgp"]
NEEDS: dict[Need, str] = {
    "ethernet": "shared Ethernet (see docs/internals/drills.md)",
    "routed": "--routed",
    "static": "--routed with static routing, because the drill sets the routes",
    "bgp": "--routed with --routing frr or bird",
}
"""What a drill may need of the lab, and how to say so."""
_ON_ETHERNET: frozenset[Need] = frozenset({"ethernet"})


@dataclass(frozen=True, slots=True)
class Row:
    """One variant of a drill: its name, its fault and its required outcome, each as a phrase.

    `outcome` includes the allowed outage in leases T (`hafw.lab.drills.steps.allowed_ms`).
    """

    variant: str
    fault: str
    outcome: str
    needs: Need = ""


@dataclass(frozen=True, slots=True)
class Drill:
    """The definition of a drill: its name, script, variants and options.

    `script` is called with the conductor and the variant name. `flows_first` establishes the probe
    flows before the script runs. `lossless` forbids the loss of even one packet. `in_containers`
    says whether the drill also works in a lab of containers. `needs` is the kind of lab that all
    variants need.
    """

    name: str
    script: Callable[[Conductor, str], None]
    rows: tuple[Row, ...]
    octets_s: int = STREAM_OCTETS_S
    flows_first: bool = True
    lossless: bool = False
    in_containers: bool = True
    needs: Need = ""

    @property
    def variants(self) -> tuple[str, ...]:
        """The names of the drill's variants."""
        return tuple(row.variant for row in self.rows)


_TAKEN = f"takeover within {TAKEN_T} T"
_AT_ONCE = f"takeover at once, within {GIVEN_UP_T} T"
_HANDED_OVER = f"the BACKUP relays and then takes over, within {GIVEN_UP_T} T"
_NOTHING = f"no failover, and no gap above {HELD_UP_T} T"

DRILLS: tuple[Drill, ...] = (
    Drill(
        "power-cut",
        drill_processes.power_cut,
        (
            Row("restart", "the ACTIVE node loses power and starts again", _TAKEN),
            Row("heal", "all cables of the ACTIVE node are cut and reconnected", _TAKEN),
        ),
    ),
    Drill(
        "freeze",
        drill_processes.freeze,
        (Row("", "the ACTIVE node hangs (SIGSTOP) until 1 s after the takeover", _TAKEN),),
    ),
    Drill(
        "small-loss",
        drill_processes.small_loss,
        (
            Row(
                "",
                "the BACKUP loses one replica, and then the ACTIVE node loses power",
                f"takeover within {SMALL_LOSS_T} T",
            ),
        ),
    ),
    Drill(
        "kill",
        drill_processes.kill,
        (
            Row(
                "",
                "each process is killed in turn",
                f"a new lease within {TAKEN_T} T if the ACTIVE node's hafw-leased dies; "
                f"otherwise {_NOTHING}",
            ),
        ),
    ),
    Drill(
        "there-and-back",
        drill_moves.there_and_back,
        (
            Row(
                "",
                "four switchovers, between which each TCP stream carries 10 MB",
                _AT_ONCE,
            ),
        ),
        octets_s=STREAM_OCTETS_S_MOVING,
    ),
    Drill(
        "carrier",
        drill_links.carrier,
        tuple(
            Row(name, f"the ACTIVE node's cable to {name} is pulled and reconnected", _AT_ONCE)
            for name in ("lan", "wan")
        ),
    ),
    Drill(
        "unfit",
        drill_unfit.unfit,
        tuple(
            Row(name, f"on the ACTIVE node, {loss.words}", _AT_ONCE, loss.needs)
            for name, loss in drill_unfit.FITNESS_FAULTS.items()
        ),
    ),
    Drill(
        "unfit-backup",
        drill_unfit.unfit_backup,
        tuple(
            Row(
                name,
                f"on the BACKUP, {loss.words}",
                f"{_NOTHING}; a switchover is refused",
                loss.needs,
            )
            for name, loss in drill_unfit.FITNESS_FAULTS.items()
        ),
    ),
    Drill(
        "differs",
        drill_differs.differs,
        tuple(
            Row(name, f"on the BACKUP, {found.words}", f"{_NOTHING}; status warns")
            for name, found in drill_differs.DIFFERENCES.items()
        ),
    ),
    Drill(
        "segment",
        drill_links.segment,
        (
            Row(
                "checked",
                "the ACTIVE node's lan fails but keeps its carrier, with an upstream check",
                f"takeover within {UPSTREAM_T} T",
            ),
            Row(
                "unchecked",
                "the ACTIVE node's lan fails but keeps its carrier, without a check",
                f"takeover by command within {COMMAND_T} T",
                needs="ethernet",
            ),
        ),
        flows_first=False,
        in_containers=False,
    ),
    Drill(
        "sync-link",
        drill_links.sync_link,
        tuple(
            Row(name, f"the ACTIVE node's link {name} is cut", _NOTHING)
            for name in ("sync0", "sync1")
        ),
    ),
    Drill(
        "sync-links",
        drill_links.sync_links,
        (
            Row("active", "both sync links of the ACTIVE node are cut", _NOTHING),
            Row("backup", "both sync links of the BACKUP are cut", _NOTHING),
        ),
        needs="ethernet",
    ),
    Drill(
        "sync-links-power",
        drill_links.sync_links_power,
        (
            Row(
                "",
                "both sync links are cut, new flows open, and the ACTIVE node loses power",
                _TAKEN,
            ),
        ),
        needs="ethernet",
        flows_first=False,
    ),
    Drill(
        "one-way",
        drill_links.one_way,
        (
            Row("from-active", "the ACTIVE node can receive but not send", _TAKEN),
            Row("to-active", "the ACTIVE node can send but not receive", _TAKEN),
            Row("from-backup", "the BACKUP can receive but not send", _NOTHING),
            Row("to-backup", "the BACKUP can send but not receive", _NOTHING),
        ),
    ),
    Drill(
        "witness",
        drill_links.witness,
        (
            Row("gone", "the witness is lost", _NOTHING),
            Row(
                "slow",
                "the witness answers 40 ms late, and then the ACTIVE node loses power",
                f"{_NOTHING}; then {_TAKEN}",
            ),
            Row("paused", "the witness is paused for 10 s", _NOTHING),
        ),
    ),
    Drill(
        "raft",
        drill_processes.raft,
        (
            Row("leader", "the Raft leader is killed", _NOTHING),
            Row(
                "quorum",
                "Raft loses its majority, and then the ACTIVE node's hafw-leased is killed",
                f"{_NOTHING}; then {_TAKEN}",
            ),
        ),
    ),
    Drill(
        "cpu",
        drill_machine.cpu,
        (Row("", "two busy loops run on each core for 4 s", _NOTHING),),
    ),
    Drill(
        "disk",
        drill_machine.disk,
        (
            Row(
                "",
                "the ACTIVE node's disk fills up, and then its hafw-leased is killed",
                f"{_NOTHING}; then {_TAKEN}",
            ),
        ),
        in_containers=False,
    ),
    Drill(
        "clock",
        drill_machine.clock,
        (
            Row("ahead", "the gateways' clocks jump ahead by an hour", _NOTHING),
            Row("back", "the gateways' clocks jump back by an hour", _NOTHING),
        ),
        in_containers=False,
    ),
    Drill(
        "cold-start",
        drill_machine.cold_start,
        (
            Row(
                "",
                "all nodes lose power and start again together",
                "one ACTIVE node, one synced BACKUP, new flows pass",
            ),
        ),
        flows_first=False,
    ),
    Drill(
        "return",
        drill_machine.backup_power_cycle,
        (Row("", "the BACKUP loses power and starts again", _NOTHING),),
    ),
    Drill(
        "restart-all",
        drill_machine.restart_all,
        (
            Row(
                "",
                "the daemons of one node after another are restarted",
                f"for the ACTIVE node, {_AT_ONCE}; otherwise {_NOTHING}",
            ),
        ),
    ),
)
MOVES: tuple[Drill, ...] = (
    Drill(
        "planned-move",
        drill_moves.planned_move,
        (Row("", "hafwctl group move to the other node, and back", "no packet is lost"),),
        lossless=True,
    ),
    Drill(
        "drain",
        drill_moves.drain,
        (Row("", "each node in turn is drained, and online again", "no packet is lost"),),
        lossless=True,
    ),
    Drill(
        "rolling-restart",
        drill_moves.rolling_restart,
        (
            Row(
                "",
                "each gateway in turn is drained and restarted, and then the witness is restarted",
                "no packet is lost",
            ),
        ),
        lossless=True,
    ),
)
"""The drills of planned moves. They inject no fault, so they are not in the table of faults."""
ROUTED: tuple[Drill, ...] = (
    Drill(
        "no-links",
        drill_links.no_links,
        (
            Row("active", "both sync links of a routed ACTIVE node are cut", _TAKEN),
            Row("backup", "both sync links of a routed BACKUP are cut", _NOTHING),
        ),
        needs="routed",
    ),
    Drill(
        "late-routers",
        drill_relay.late_routers,
        (Row("", "two planned moves, which the routers follow 5 s late", "no packet is lost"),),
        lossless=True,
        needs="static",
    ),
    Drill(
        "asymmetric",
        drill_relay.asymmetric,
        (Row("", "two planned moves, each router at another gateway", "no packet is lost"),),
        flows_first=False,
        lossless=True,
        needs="static",
    ),
    Drill(
        "routing-daemon",
        drill_routing.routing_daemon,
        (
            Row("dead", "the ACTIVE node's routing daemon is killed", _HANDED_OVER),
            Row("hung", "the ACTIVE node's routing daemon hangs", _HANDED_OVER),
        ),
        needs="bgp",
    ),
    Drill(
        "neighbour",
        drill_routing.neighbour,
        tuple(
            Row(
                f"ipv{family}",
                f"the ACTIVE node's IPv{family} BGP session on wan ends",
                _HANDED_OVER,
            )
            for family in (4, 6)
        ),
        needs="bgp",
    ),
    Drill(
        "freeze-hafw",
        drill_routing.freeze_hafw,
        (Row("", "hafw hangs on the ACTIVE node, whose routing daemon keeps announcing", _TAKEN),),
        needs="bgp",
    ),
)
"""The drills that run only in a routed lab."""
DRILLS_BY_NAME = {drill.name: drill for drill in (*DRILLS, *MOVES, *ROUTED)}


def rows() -> list[tuple[Drill, Row]]:
    """Return every (drill, variant) pair of the table of faults, in order."""
    return [(drill, row) for drill in DRILLS for row in drill.rows]


def needs_met(config: ClusterConfig, routing: RoutingKind) -> frozenset[Need]:
    """Return the needs of drills that a lab with this cluster and routing meets."""
    routed = config.routed.segments.keys()
    if not routed:
        return _ON_ETHERNET
    kind: Need = "static" if routing == "static" else "bgp"
    return frozenset({kind, "routed"} if routed >= {"lan", "wan"} else {kind})


def unmet_needs(met: frozenset[Need]) -> dict[Plan, Need]:
    """Return the variants that cannot run in a lab, each with the need that the lab lacks."""
    return {
        (drill.name, row.variant): need
        for drill in DRILLS_BY_NAME.values()
        for row in drill.rows
        if (need := row.needs or drill.needs) and need not in met
    }


def plan_drills(
    names: Sequence[str], variant: str | None, repeat: int, met: frozenset[Need] = _ON_ETHERNET
) -> list[Plan]:
    """Expand the arguments of `drill run` into the list of (drill, variant) runs.

    Variants whose needs are not `met` are left out. Raises RefusedError for an unknown drill or
    variant, and if nothing remains of a drill that was named.
    """
    known = ", ".join(DRILLS_BY_NAME)
    once: list[Plan] = []
    unmet = unmet_needs(met)
    wanted = [drill.name for drill in (*DRILLS, *ROUTED)] if "all" in names else names
    for name in wanted:
        drill = DRILLS_BY_NAME.get(name)
        if drill is None:
            raise RefusedError(f"there is no drill {name}; there are {known} and all")
        if variant is not None and variant not in drill.variants:
            variants = ", ".join(filter(None, drill.variants))
            words = f"its variants are {variants}" if variants else "it has none"
            raise RefusedError(f"{name} has no variant {variant}: {words}")
        asked = [(name, candidate) for candidate in drill.variants if variant in (None, candidate)]
        possible = [plan for plan in asked if plan not in unmet]
        if name in names and not possible:
            raise RefusedError(f"{name} needs {NEEDS[unmet[asked[0]]]}")
        once += possible
    return once * repeat

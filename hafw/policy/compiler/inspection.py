"""The rules of table hafw_policy for `inspect` (ADR 0025). Pure.

=============== ============================================================================
inspect_flow    Writes `hafw.base.flow.HINT_INSPECT` into the ct mark on a flow's first packet.
inspect (10)    Forward, after the filter: selects every packet of a flow with that hint.
inspect_queue   Drops, until `hafw.kernel.nft.queue` replaces the rule with a queue statement.
inspect_queues  A set that no rule uses. It tells hafwd which queues to watch.
=============== ============================================================================

In the forward hook, both directions of a flow have the hosts' real addresses, whatever is
translated. So the engine sees one connection, and the kernel's hash gives it one queue.
"""

from __future__ import annotations

from hafw.base.flow import (
    CHOSEN_SHIFT,
    GROUP_MASK,
    HINT_INSPECT,
    INSPECT_HINTS,
    MARK_MASK,
    OWNER_SHIFT,
    USER_MARK_MASK,
)
from hafw.policy.compiler.expressions import (
    DROP,
    Expression,
    TableWriter,
    count,
    ct_not_confirmed,
    ct_state,
    goto,
    in_set,
    mark_set,
    midstream,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import INSPECT_QUEUES_SET

INSPECT_FLOW = "inspect_flow"
INSPECT_QUEUE = "inspect_queue"
_OWNER_AND_HINT: Expression = {"&": [{"ct": {"key": "mark"}}, MARK_MASK ^ GROUP_MASK]}
IS_INSPECTED = in_set(_OWNER_AND_HINT, "inspected")


def _mark(owner: int, hint: int = HINT_INSPECT) -> int:
    """Return the owner and hint bits of the ct mark of an inspected flow."""
    return owner << OWNER_SHIFT | (owner ^ hint) << CHOSEN_SHIFT


def not_inspected(site: GatewayView) -> Expression | None:
    """Return the match that keeps a rule from overwriting the hint of an inspected flow."""
    return in_set(_OWNER_AND_HINT, "inspected", "!=") if site.policy.inspects else None


def add_inspection_chains(table: TableWriter, site: GatewayView) -> None:
    """Add the chains that queue inspected flows, if the policy has any."""
    if not site.policy.inspects:
        return
    engine = site.policy.inspection
    numbers = range(engine.queue, engine.queue + engine.queues)
    rows = [{"concat": [number, int(engine.fail == "accept")]} for number in numbers]
    table.set(INSPECT_QUEUES_SET, ["mark", "mark"], rows)
    table.chain(INSPECT_QUEUE)
    table.rule(INSPECT_QUEUE, DROP, comment="for the inspection engine")

    table.chain(INSPECT_FLOW)
    table.rule(INSPECT_FLOW, *midstream(), count("invalid"), DROP)  # The engine needs the start.
    hint = mark_set(GROUP_MASK | USER_MARK_MASK, _mark(site.node.id))
    table.rule(INSPECT_FLOW, ct_not_confirmed(), hint)

    # Until a replica is adopted, its mark names its last owner, which may have left the cluster.
    marks = sorted(_mark(owner, hint) for owner in range(1, 63) for hint in INSPECT_HINTS)
    table.set("inspected", "mark", marks)
    table.base_chain("inspect", "forward", 10)
    table.rule("inspect", IS_INSPECTED, goto(INSPECT_QUEUE))


def queue_untracked(table: TableWriter, chain: str) -> None:
    """Add the rule that queues the packets that an nft file has left without a ct mark."""
    table.rule(chain, ct_state("untracked"), goto(INSPECT_QUEUE))

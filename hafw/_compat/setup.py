"""The released function of `hafwctl setup` whose argument has another name today."""

from __future__ import annotations

from hafw.cli.setup_prompter import Prompter
from hafw.cli.setup_questions import SetupFlags, plan_from_flags
from hafw.setup.plan import ClusterPlan, MachineInventory


def make_plan(machine: MachineInventory, wishes: SetupFlags, answers: Prompter) -> ClusterPlan:
    """Plan a new cluster, as `plan_from_flags` does."""
    return plan_from_flags(machine, wishes, answers)

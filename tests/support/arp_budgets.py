"""Budgets of ARP frames on clocks that tests control."""

from itertools import count

from hafw.kernel.neighbours.budget import WINDOW_NS, ArpBudget


def endless_budget():
    """Return a budget whose window has always passed."""
    return ArpBudget(clock=count(2 * WINDOW_NS, 2 * WINDOW_NS).__next__)


def simulated_budget(now_s):
    """Return a budget on a simulation's clock, which `now_s` reads."""
    return ArpBudget(clock=lambda: 2 * WINDOW_NS + round(now_s() * 1e9))

"""Drills: faults injected on purpose, their required outcomes, and the report."""

"""Faults on purpose, what must come of each, and the report."""

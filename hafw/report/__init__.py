"""Drills as people see them: the page of a report, and a node's diary of drills."""

"""Drills for balanced (active-active) groups.

`load` generates thousands of verified flows, `capture` observes them in the switch, `monitor`
evaluates both, and `drills` injects the faults.
"""

"""Drills for balanced (active-active) groups.

`load` generates thousands of verified flows, `capture` observes them in the switch, `watch`
evaluates both, and `drills` injects the faults.
"""

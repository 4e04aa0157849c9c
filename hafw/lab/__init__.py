"""A whole cluster in network namespaces of one machine, for experiments, drills and tests.

The top-level modules build and control the lab. `probes` generates traffic, `checkers` detects
split brain, and `drills` injects faults.
"""

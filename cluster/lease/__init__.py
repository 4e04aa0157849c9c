"""Elect at most one ACTIVE node per group. Pure: events go in, and effects come out.

To drive `core`, give it each object from `events` with its arrival time, carry out the effects in
order, and call `tick` no later than `deadline()`. Its docstring explains the protocol.
"""

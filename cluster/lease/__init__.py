"""Who is ACTIVE: at most one node a group. Pure: events in, effects out.

`core` is driven so: give it every `events` object with the time it came, carry out the effects in
their order, and call `tick` at `deadline()` at the latest. Its theory of operation is at its head.
"""

"""Elect each group's holder and enforce the result: hafw-leased and hafw-raftd.

`lease` elects the holder, `gate` enforces its lease in the kernel, and `health` checks whether
this node can forward at all. `leased` is the daemon that runs the three. `raft` replicates what
operators decide: members and group orders.
"""

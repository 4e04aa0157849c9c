"""The gate: BPF programs that let a group's packets pass only while this node holds the lease.

The programs compare the clock with a deadline for each packet, so no process has to act when a
lease ends. Their source is in bpf/, and `deadlines` writes the deadlines.
"""

"""hafw-syncd (ct_sync): replicates every change of a connection to the kernels of all gateways.

The packages, from the bottom up: `wire` (datagram formats), `conntrack` (the kernel's entries),
`flows` (the registry and digests), `peers` (links, ordering, retransmission), `snapshots` (bulk
transfer of a group), `groups` (holding or following a group) and `handoff` (active-active).
`native` is the per-flow hot path, in Cython. The top-level modules are the daemon, whose parts
`assembly` connects.
"""

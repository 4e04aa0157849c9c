"""Access to the kernel's conntrack table over ctnetlink: requests, replies and events.

`requests` builds messages, `replies` parses them, `sockets` sends and receives them, and `applier`
handles every error. The pitfalls are documented where they apply: how NAT is created, marks that
are XORed, and the DELETE that would flush the table.
"""

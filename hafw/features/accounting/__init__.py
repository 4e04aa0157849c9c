"""hafw-acctd, which records finished flows and logged packets.

`sockets` receives the kernel's messages, `flows` and `packets` decode them, and `names` finds
their rules. `files` and `ipfix` write the records. `contract` is shared with hafwd and the policy.
"""

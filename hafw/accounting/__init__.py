"""hafw-acctd: records of flows that end and of logged packets.

`flows` and `packets` read the kernel's messages, which `listening` gets; `names` knows their
rules. `files` and `ipfix` write. `terms` is what hafwd and the policy know of it.
"""

"""What the gateways share beside their files: generations of the policy (`terms`) and live lists
(`spans`), on the disk (`store`) and in the kernel (`elements`). `hafw.node.generations` keeps them
alike.
"""

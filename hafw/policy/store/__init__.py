"""Storage for the state that gateways share: policy generations and live address lists.

`hafw.node.policy` keeps this state equal on all gateways.
"""

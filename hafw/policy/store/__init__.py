"""Storage for the state that gateways share: revisions and live address lists.

`hafw.node.policy` keeps this state equal on all gateways.
"""

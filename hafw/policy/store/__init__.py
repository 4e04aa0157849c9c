"""Storage for the state that gateways share: revisions and live address lists.

`hafw.revisions.policy` keeps this state equal on all gateways.
"""

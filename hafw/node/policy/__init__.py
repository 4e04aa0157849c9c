"""Loading the ruleset, the live lists and their feeds, and the channel between the nodes' hafwds.

`hafw.node.policy.manager` loads a policy on this node, and `hafw.node.policy.reconciler` decides
when. Which policy is in force is decided in `hafw.node.revision`.
"""

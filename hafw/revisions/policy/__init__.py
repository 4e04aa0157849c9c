"""Loading the ruleset, the live lists and their feeds.

`hafw.revisions.policy.manager` loads a policy on this node, and `hafw.revisions.policy.reconciler`
decides when. Which policy is in force is decided in `hafw.revisions`.
"""

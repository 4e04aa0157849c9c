"""Load the ruleset on this gateway, and keep it loaded.

`manager` loads a policy, and `reconciler` decides when. Which policy is in force is decided in
`hafw.revisions`.
"""

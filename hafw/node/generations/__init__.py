"""hafwd's management of the policy: one policy for the cluster, and live lists (ADR 0026).

On this node, `hafw.node.keepers.policy` loads policies and `hafw.node.keepers.policy_care` decides
when. For the cluster, the pure modules `gateway` and `changes` follow and change the agreed
generation. `hafw.node.generations.keeper` runs them in hafwd, with `channel` between the gateways,
`live_lists`, the `policy_files` that operators edit, and the `requests` of hafwctl.
"""

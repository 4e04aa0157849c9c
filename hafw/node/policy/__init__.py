"""hafwd's management of the policy: one policy for the cluster, and live lists (ADR 0026).

On this node, `hafw.node.policy.manager` loads policies and `hafw.node.policy.reconciler` decides
when. For the cluster, the pure modules `gateway` and `changes` follow and change the agreed
generation. `hafw.node.policy.generations` runs them in hafwd, with `channel` between the gateways,
`live_lists`, the `policy_files` that operators edit, and the `requests` of hafwctl.
"""

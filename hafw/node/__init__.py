"""hafwd, the daemon of a node: it prepares the machine, runs the other daemons and serves hafwctl.

`node` lists the components. They are built on `runtime`, and reach the other daemons through
`local`. The package `hafw.node.network` maintains devices, routes and forwarding,
`hafw.node.policy` the policy, and `hafw.node.membership` the keys, voters and automatic moves.
"""

"""hafwd, the daemon of a node: it prepares the machine, runs the other daemons and serves hafwctl.

`node` lists the components. They are built on `runtime`, and reach the other daemons through
`local`. The package `hafw.node.machine` maintains devices, routes and forwarding,
`hafw.node.generations` the policy, and `hafw.node.keepers` the keys, voters and automatic moves.
"""

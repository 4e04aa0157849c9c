"""hafwd, the daemon of a node: it prepares the machine, runs the other daemons and serves hafwctl.

`node` lists the components. They are built on `runtime`, and reach the other daemons through
`local`. The package `hafw.features.network` maintains devices, routes and forwarding,
`hafw.features.ruleset` the policy, and `hafw.features.membership` the keys, voters and automatic
moves.
"""

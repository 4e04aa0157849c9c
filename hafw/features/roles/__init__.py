"""hafw-roled, which makes addresses, routes, a systemd target and commands follow the node's
roles.

It runs only where cluster.yaml asks for them. docs/reference/roles.md says what is promised.
"""

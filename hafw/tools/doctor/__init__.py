"""The checks of `hafwctl doctor`, which find wrong settings on a node and say how to fix them.

`runner` runs the checks in `system`, `conntrack`, `cards`, `node` and `firewall`, and applies the
safe fixes. `status_findings` adds the problems that `hafwctl status` already knows. `preparation`
selects the findings that `hafwctl setup` offers to fix.
"""

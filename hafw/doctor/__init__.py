"""The checks of `hafwctl doctor`, which find wrong settings on a node and say how to fix them.

`visit` runs the checks in `system`, `conntrack`, `cards` and `node`, and applies the safe fixes.
`told` adds the problems that `hafwctl status` already knows.
"""

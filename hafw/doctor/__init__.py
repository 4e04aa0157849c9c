"""`hafwctl doctor`: what is set wrongly on a node, and what to type.

`visit` runs the checks of `system`, `conntrack`, `cards` and `node`, and what is safe of their
commands. `told` sorts in what `hafwctl status` knows already.
"""

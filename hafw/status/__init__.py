"""The status of a node and of the cluster.

`gather` collects `facts`, `rows` turns them into the tables of `model`, and `verdict` finds the
problems in those. Nodes exchange a `report` so that each one can show the whole cluster.
"""

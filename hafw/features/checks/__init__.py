"""The `checks` of cluster.yaml: single attempts, their counting, and the process that makes them.

`hafw.features.checks.components` is the component of hafwd that acts on the results.
"""

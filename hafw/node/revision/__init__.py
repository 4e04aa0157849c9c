"""Revisions of the whole configuration: leading them, and bringing them to a witness.

A revision is a policy generation that also names a cluster.yaml. `hafw.node.policy` agrees on it,
and brings each gateway to it (ADR 0039).
"""

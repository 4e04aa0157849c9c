"""The revisions that a node has stored: their decisions, their files, and which one it runs.

`hafw.revisions` decides on them, and keeps them equal on all nodes.
"""

"""The two roles of a node in a group: the holder publishes changes, and followers apply them.

`roles` decides which role this node has. Start reading at `holder` or `follower`. `repair` finds
and fixes the differences between a follower's kernel and its registry.
"""

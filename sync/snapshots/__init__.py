"""Snapshots: the transfer of all flows of a group to a node that does not have them."""

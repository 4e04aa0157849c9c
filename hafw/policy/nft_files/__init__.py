"""Support for the parts of a policy that are written in nft syntax: files and rule conditions.

nft parses them in an empty namespace that already has hafw's tables, with the cluster's facts
defined as variables. The result in the kernel is checked, then copied to the node with the rest of
the ruleset in one transaction (ADR 0006).
"""

"""Compile a policy to the nftables ruleset of one gateway. Pure.

`compile` is the entry point. Most other modules each write one part of the ruleset.
"""

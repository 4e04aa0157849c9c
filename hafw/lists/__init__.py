"""The entries of live lists and their times, as values that any two gateways can merge. Pure.

`hafw.features.lists` keeps them equal on all gateways.
"""

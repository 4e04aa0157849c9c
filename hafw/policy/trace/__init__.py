"""Trace what a policy does with a packet, by sending it through a sandbox copy of the gateway.

One packet can be followed rule by rule, or all flows can be tested against another policy.
"""

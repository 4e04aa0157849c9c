"""Active-active: the ACTIVE node of a balanced group, its *director*, hands flows to other
gateways, their *owners* (docs/internals/handoff.md).

`director` and `owner` decide, `directing` and `owning` carry it out, `programs` is what the kernel
runs for each packet, and `balance` joins them to hafw-syncd.
"""

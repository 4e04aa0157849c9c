"""Active-active: the ACTIVE node of a balanced group hands flows off to other gateways.

The ACTIVE node is the *director*, and the gateway that forwards a flow is its *owner*
(docs/internals/handoff.md). `director` and `owner` are the pure cores, and `director_shell` and
`owner_shell` carry out their effects. `programs` loads what the kernel runs for each packet, and
`balance` connects all of it to hafw-syncd.
"""

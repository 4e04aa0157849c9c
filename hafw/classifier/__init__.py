"""Python that judges first packets (`ask` of a rule): docs/reference/classifier.md.

`api` is what the user's code sees. hafw-classd (`daemon`) takes packets from the kernel's queues
and keeps their time limit (`line`); the user's code runs in processes without privileges
(`worker`).
"""

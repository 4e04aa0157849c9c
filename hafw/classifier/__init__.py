"""User-written Python classifiers for first packets (`ask`); see docs/reference/classifier.md.

The user's code imports `api`. hafw-classd (`daemon`) takes packets from the kernel's queues and
enforces their time limit. The user's code runs in unprivileged processes (`worker`).
"""

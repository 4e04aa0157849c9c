"""Load a compiled policy into the kernel, and read back what is loaded.

hafwd calls `client`, which starts `worker` in a process of its own. The worker first loads the
ruleset into an empty network namespace, and then installs it in one transaction (ADR 0006).
"""

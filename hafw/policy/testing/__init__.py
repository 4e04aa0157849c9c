"""Run the `tests` of a policy: choose sample packets, and send them through a sandbox."""

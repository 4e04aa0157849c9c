"""The schema of policy.yaml: its keys, their types, and the checks between them. Pure."""

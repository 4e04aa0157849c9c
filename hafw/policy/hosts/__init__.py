"""hosts.yaml: the devices and people that have names (ADR 0088)."""

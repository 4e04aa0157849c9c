"""The requests of hafwd that edit hosts.yaml (ADR 0088)."""

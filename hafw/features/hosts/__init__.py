"""What follows from hosts.yaml for the services, and what is seen of the hosts (ADR 0088)."""

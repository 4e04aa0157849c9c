"""The one way in which hafw asks a neighbour for its MAC address (ADR 0073)."""

"""What hafwd does for the engine that reads the packets of `inspect` (ADR 0025)."""

"""Keep the flows that were ended on purpose from returning, on all gateways (ADR 0010)."""

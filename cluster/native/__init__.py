"""The native code of hafw-leased, which renews leases in the steady state (ADR 0002)."""

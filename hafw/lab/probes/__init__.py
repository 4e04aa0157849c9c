"""Probes: test traffic through the lab in which every byte is verified and gaps are recorded."""

"""The lines to providers: their leases, their programs, and their addresses and routes."""

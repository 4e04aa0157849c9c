"""The clients for the daemons of this machine."""

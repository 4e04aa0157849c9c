"""The clients for the daemons of this machine, and hafwd's own API."""

"""The daemon hafw-leased: the real-time lease loop with its sockets, files and status."""

"""The daemon hafw-leased: the real-time lease loop with its sockets, files and status."""

from hafw.old_names import names_of

__getattr__ = names_of(__name__, "cluster.leased.daemon")

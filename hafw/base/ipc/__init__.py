"""The messages and Unix sockets by which the daemons of one node talk to each other."""

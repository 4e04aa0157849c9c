"""Agree on the cluster's configuration, and put it into force on this node."""

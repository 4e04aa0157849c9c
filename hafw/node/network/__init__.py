"""The commands that set up a node's network, and that remove it."""

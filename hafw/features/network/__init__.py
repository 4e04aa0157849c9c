"""Set up a node's devices, routes and forwarding, and undo foreign changes."""

"""What hafwd's components are built from: base classes, the supervisor, peers and clients."""

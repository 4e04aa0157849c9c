"""What hafwd's components are built from: their base classes, the repair log and workers."""

"""The hot path in Cython: from a kernel's event to a sealed datagram, and back into a kernel."""

"""The replication hot path in Cython: from conntrack event to datagram, and back to conntrack."""

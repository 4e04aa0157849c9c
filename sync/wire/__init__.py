"""The wire format of replication: datagram framing and keys, deltas and control messages. Pure."""

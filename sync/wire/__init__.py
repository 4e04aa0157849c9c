"""What replication datagrams hold: their frame and key, deltas, control messages. Pure."""

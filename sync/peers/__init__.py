"""The replication stream between nodes: links, ordering, retransmission and acknowledgements."""

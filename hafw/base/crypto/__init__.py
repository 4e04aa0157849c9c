"""The keys, the cipher and the replay protection for traffic between nodes."""

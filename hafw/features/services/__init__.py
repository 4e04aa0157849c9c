"""The `services` of cluster.yaml: their files, and the programs that read them."""

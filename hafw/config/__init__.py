"""The schema of cluster.yaml, its parser, and errors that name the line and the remedy."""

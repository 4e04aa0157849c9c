"""What a node says of itself and of the others, and the verdict on it."""

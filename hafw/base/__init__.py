"""What every daemon needs: errors, paths, conditions, local messages, keys and processes."""

"""What every process of hafw needs: its lock, its privileges, its log and a quick start."""

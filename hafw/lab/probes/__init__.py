"""Traffic through the lab whose every byte is checked, and the record of it."""

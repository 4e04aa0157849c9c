"""The rules for changing the voters and the sync key, for hafwd, hafwctl and the status."""

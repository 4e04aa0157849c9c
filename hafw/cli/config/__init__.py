"""The commands of `hafwctl config`."""

"""The commands `hafwctl policy` and `hafwctl set`."""

"""The commands `hafwctl config`, `hafwctl policy` and `hafwctl set`."""

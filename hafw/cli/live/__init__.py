"""The monitoring commands: `hafwctl top`, `watch` and `metrics`."""

"""The cluster as it goes on: `hafwctl top`, `watch` and `metrics`."""

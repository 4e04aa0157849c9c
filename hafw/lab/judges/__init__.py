"""Independent witnesses of who forwarded when: two nodes at once would be seen."""

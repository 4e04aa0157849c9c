"""Route by the uplinks that work, and end the flows of those that are gone."""

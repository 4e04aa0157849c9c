"""Keep the live lists equal on all gateways, and refresh those that have a source."""

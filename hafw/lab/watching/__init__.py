"""What it costs to watch a gateway: metrics, accounting, and the lease beside them."""

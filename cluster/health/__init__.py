"""The health checks of a gateway: interfaces, addresses, routes, tables and upstream hosts."""

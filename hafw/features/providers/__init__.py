"""Lines with DHCP, PPPoE or a fixed address: their programs, leases and routes."""

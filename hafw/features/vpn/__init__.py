"""VPN users: their tunnel, their peers in its file, their profiles and their handshakes."""

"""Continue tunnels after a takeover, and keep their traffic off other interfaces."""

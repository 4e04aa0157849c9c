"""The server of hafwd's API, and what hafwd tells the hafw-leased of this machine."""

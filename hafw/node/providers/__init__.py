"""The components of hafwd that run the lines to providers."""

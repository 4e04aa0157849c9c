"""A scheduled drill on real nodes: a planned move there and back, watched from one of them."""

"""The rolling restart: `roll` decides, `state` describes a node, and `manager` runs in hafwd."""

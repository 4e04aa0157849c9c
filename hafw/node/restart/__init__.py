"""The rolling restart: `roll` decides, `state` describes a node, and `manager` runs in hafwd.

An `upgrade` adds steps, which `machine` and `installer` carry out, on a witness with `consent`.
"""

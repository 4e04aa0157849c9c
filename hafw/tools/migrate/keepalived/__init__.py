"""Conversion of keepalived and conntrackd configuration files to a cluster.yaml.

`sources` reads the files, `preprocessor` and `blocks` parse them, and `vrrp` and `conntrackd`
extract what they say about each node. `members`, `segments`, `groups` and `interfaces` combine the
nodes into a `plan`, which `cluster_yaml` renders. `importer` runs these steps.
"""

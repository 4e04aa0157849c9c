"""Importers that convert the configuration of other software to hafw's.

`keepalived` converts keepalived and conntrackd files to a cluster.yaml. `firewall` converts
iptables, nftables and Shorewall rules to a policy.yaml. No daemon uses this package.
"""

"""Conversion of a router's iptables, nftables or Shorewall configuration to a policy.

All three are first read as nftables tables (`ruleset`). `mapping` and `adaptation` adapt these to
the cluster's interfaces and addresses, after which they could be loaded as they are. Whatever
policy.yaml can express exactly is then extracted (`filter_chains`, `rules`, `nat`), and the rest
becomes an nft file. `importer` runs these steps, and `review` asks the model about the result.
"""

"""A router's iptables, nft or shorewall files as a policy: `translate` has the steps.

All three are read as tables of nft (`ruleset`). These get the cluster's devices and addresses
(`mapping`, `fitting`), and could then be loaded as they are. What policy.yaml says just as exactly
is taken out of them (`rules`, `nat`); the rest becomes an nft file.
"""

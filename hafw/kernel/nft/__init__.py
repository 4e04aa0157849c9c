"""Read and write nftables rulesets, over netlink and through libnftables."""

"""The interfaces to the kernel: netlink, nftables, BPF, sysctls and network namespaces."""

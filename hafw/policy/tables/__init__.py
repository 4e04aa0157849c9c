"""The policy compiler: builds the nftables ruleset of one gateway from a policy. Pure."""

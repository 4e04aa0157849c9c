"""Everything about policy.yaml, from the file to the ruleset in the kernel.

`reader` validates the file against `schema`, and `lint` warns of likely mistakes. `compiler` and
`nft_files` turn it into nftables rules, which `loader` installs. `store` keeps revisions and
live lists on disk, and `trace` shows what a policy does with a packet.
"""

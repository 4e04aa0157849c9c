"""The policy's second door: files and conditions in nftables' own language.

nft reads them itself, in the empty namespace that has hafw's tables already (`entry`), with the
cluster's facts as `variables`. What the kernel has of them then is judged (`guards`), and copied
with the rest in one transaction (ADR 0023).
"""

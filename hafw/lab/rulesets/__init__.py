"""Large policies: the same rules for hafw, nft and iptables (`large`), and what they cost
(`bench`)."""

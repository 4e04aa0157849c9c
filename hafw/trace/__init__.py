"""What a policy does with a packet, asked of the kernel in a copy of the gateway (`twin`): of one
packet rule by rule (`follow`), and of all flows whether another policy would let them be
(`changed`)."""

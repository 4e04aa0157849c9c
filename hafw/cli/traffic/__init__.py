"""The commands about flows and packets: flows, explain, conntrack, trace."""

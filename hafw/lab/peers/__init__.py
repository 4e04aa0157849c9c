"""hafw beside keepalived with conntrackd: the same network, faults, flows and judges."""

"""The daemon hafw-raftd, which replicates operators' decisions. Leases do not depend on it."""

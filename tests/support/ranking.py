"""The rank of one node, for tests of the order in which candidates claim a group."""

from cluster.lease.candidacy import best_first


def rank(node, order, *, alive, synced, last=(), sound=(), damped=()):
    """Return the place of `node` among the live candidates. Unsound nodes have equal faults."""
    present = [candidate for candidate in order if candidate == node or candidate in alive]
    costs = {candidate: candidate not in sound for candidate in present}
    return best_first(present, synced=synced, last=last, damped=damped, costs=costs).index(node)

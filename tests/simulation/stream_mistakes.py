"""A planted mistake and a helper that both stream simulations use."""

import pytest

from sync.peers.incoming_stream import Deliver, StreamReceiver
from tests.simulation.timeline import CheckFailed


class NoDedupe(StreamReceiver):
    """A faulty receiver that delivers duplicates again."""

    def on_datagram(self, sender_id, session, seq, body, *, now):
        view = self.view(sender_id)
        if view is not None and view.session == session and seq <= view.applied_seq:
            return [Deliver(sender_id, session, seq, body)]
        return super().on_datagram(sender_id, session, seq, body, now=now)


def caught(world, cores, seeds, checker=""):
    """Run seeds until a check fails with `checker` in its message, and return that message."""
    for seed in range(seeds):
        try:
            world(seed, cores=cores).run()
        except CheckFailed as error:
            if checker in str(error):
                return str(error)
    return pytest.fail(f"the planted mistake was not caught {checker and 'by ' + checker}")

"""syncd's Unix datagram socket: leased, hafwd and hafwctl of the same node."""

from __future__ import annotations

from collections import Counter

from hafw.local_socket import LocalSocket
from hafw.messages import LeasedMessage, SyncdMessage, decode_syncd, encode
from hafw.paths import NodePaths


class LocalBus(LocalSocket[SyncdMessage]):
    """Bound to `paths.syncd_socket`; speaks to `paths.leased_socket`."""

    def __init__(self, paths: NodePaths) -> None:
        super().__init__(paths.syncd_socket, decode_syncd, Counter(), paths.leased_socket)
        self._leased = str(paths.leased_socket)

    def to_leased(self, message: LeasedMessage) -> None:
        """Leased may be down or starting: everything it needs is said again."""
        self.answer(message, self._leased)

    def answer(self, message: LeasedMessage | SyncdMessage, address: str) -> None:
        if address and not self.send(encode(message), address):
            self.on_undelivered()

    def on_undelivered(self) -> None:
        self.counters["local_unsent"] += 1

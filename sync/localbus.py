"""The Unix datagram socket on which hafw-syncd talks to hafw-leased, hafwd and hafwctl."""

from __future__ import annotations

from collections import Counter

from hafw.local_socket import LocalSocket
from hafw.messages import LeasedMessage, SyncdMessage, decode_syncd, encode
from hafw.paths import NodePaths


class LocalBus(LocalSocket[SyncdMessage]):
    """The local socket of hafw-syncd, for requests from this node and messages to hafw-leased."""

    def __init__(self, paths: NodePaths) -> None:
        super().__init__(paths.syncd_socket, decode_syncd, Counter(), paths.leased_socket)
        self._leased = str(paths.leased_socket)

    def to_leased(self, message: LeasedMessage) -> None:
        """Send a message to hafw-leased. It may be lost, because all that is needed is
        repeated.
        """
        self.answer(message, self._leased)

    def answer(self, message: LeasedMessage | SyncdMessage, address: str) -> None:
        """Send a message to a local socket address, and count it if it cannot be delivered."""
        if address and not self.send(encode(message), address):
            self.on_undelivered()

    def on_undelivered(self) -> None:
        self.counters["local_unsent"] += 1

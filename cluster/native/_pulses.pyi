from mmap import mmap

from cluster.lease.steady import StandingOrder

class Renewer:
    deadline_ns: int
    """When the first of this node's leases ends. It is extended only while it has not passed."""
    renewals: int
    ignored: int
    """The pulses that were malformed, forged, or from another steady state."""
    number: int
    """The number of the last pulse sent."""
    sent_ns: int
    next_ns: int
    """When the next request is due."""
    interval_ns: int
    granted_ns: int
    """When the newest request that a majority has granted was sent."""
    delay_ns: int
    """The longest time by which a peer's request, or a majority's grant, was late."""
    delayed_until_ns: int

    def __init__(self, order: StandingOrder, *, now_ns: int) -> None: ...
    def progress(self, node: int) -> tuple[int, int, int]:
        """Return the number and time of a node's last pulse, and the time of its last request."""
    def doubt_ns(self) -> int:
        """Return when a peer, link or grant becomes overdue, or 0 before all have been seen."""
    def request(self, now_ns: int) -> bytes | None:
        """Return a request for renewal, if one is due."""
    def receive(self, pulse: bytes, link: int, now_ns: int) -> bytes | None:
        """Handle a pulse from the link with this number, and return the answer to send."""
    def recipient(self, answer: bytes) -> int:
        """Return the node to which an answer goes, or 0 for all."""

class PulseLoop:
    delays_ns: list[int]
    """How late the loop was, once for each interval."""
    send_errors: int
    beacon_ns: int
    """When the expected beacon last arrived."""

    def __init__(
        self,
        renewer: Renewer,
        links: list[int],
        others: list[int],
        targets: dict[int, list[tuple[int, bytes]]],
        gates: list[memoryview],
    ) -> None:
        """Take descriptors, (descriptor, sockaddr) pairs by recipient, and the deadlines."""
    def expect_beacon(self, fd: int, beacon: bytes, heard_ns: int, lifetime_ns: int) -> None:
        """Let `wait` consume repeats of this datagram, and return when the next one is overdue."""
    def expect_skew(self, skew_ns: int, tolerance_ns: int) -> None:
        """Let `wait` return when CLOCK_MONOTONIC's lead over the raw clock differs from this."""
    def wait(self, until_ns: int, until_doubt: bool) -> list[int]:
        """Run until the time has come or other input waits, and return the ready descriptors."""

class Watcher:
    is_stopped: bool
    """Set this to make `run` return."""
    needs_two_paths: bool
    wait_ns: int
    """The sum of unanswered intervals after which the peer is suspected."""
    silence_ns: int
    """The longest such sum that has ended with an answer. The reader resets it."""
    is_answered: bool
    """Whether enough paths answer, so that the peer is being asked."""
    suspicions: int
    waited_ns: int
    """The sum that caused the last suspicion."""

    def __init__(self, page: mmap, node: int, request: bytes, fd: int, wake_fd: int) -> None:
        """Take the program's page, the peer, a frame to fill in, a packet socket and a waker."""
    def run(self) -> None:
        """Ask the peer until `is_stopped`, without the GIL."""

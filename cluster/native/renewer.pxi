# The protocol of pulses. Pure. cluster/lease/steady.py explains why it is safe.
#
#   0      2        3        4        12          20     36
#   | "HP" | sender | holder | number | requested | tag  |
#
# A pulse whose sender is `holder` asks to renew all leases of that node. `requested` is when it was
# sent, on the holder's clock. Any other pulse answers such a request, and repeats `requested` to
# grant it or has 0 there. `number` grows with each pulse of a process. Numbers are big endian.
# The tag is keyed BLAKE2s (RFC 7693).
#
# Each node shows that it is alive with one pulse to all nodes in each interval: its request if it
# is a holder, and otherwise its answer to the lowest holder. Other answers go only to their holder.

from hashlib import blake2s

cdef enum:
    NODES_MAX = 64
    LINKS_MAX = 8
    TEXT_BYTES = 20
    PULSE_BYTES = 36

cdef int64_t NEVER = 0x7FFFFFFFFFFFFFFF

cdef struct Peer:
    unsigned int links  # A bit for each link that it shares with this node.
    int64_t number
    int64_t request_number  # This is separate, because an answer may overtake a request.
    int64_t heard_ns
    int64_t link_heard_ns[LINKS_MAX]
    int64_t asked_ns  # When its last request arrived.
    int64_t granted_ns  # When this node sent the newest request that it has granted.


cdef int64_t read_number(const unsigned char *at) noexcept:
    cdef uint64_t value = 0
    cdef int n
    for n in range(8):
        value = value << 8 | at[n]
    return <int64_t>value


cdef void write_number(unsigned char *at, int64_t value) noexcept:
    cdef int n
    for n in range(8):
        at[n] = <uint64_t>value >> (56 - 8 * n) & 0xFF


cdef int64_t after(int64_t at_ns, int64_t wait_ns) noexcept:
    """Return the time `wait_ns` after an event, or 0 if the event has not happened."""
    return at_ns + wait_ns if at_ns else 0


cdef class Renewer:
    """One node's requests, grants and vote counts during one steady state."""

    cdef Peer peers[NODES_MAX]
    cdef int ids[NODES_MAX]
    cdef int peer_count, node, votes_needed, answered_to_all
    cdef uint64_t holders, grants
    cdef int64_t silence_ns, usable_ns
    cdef object mac
    cdef list last_pulses
    cdef public int64_t deadline_ns, renewals, ignored, delay_ns
    cdef readonly int64_t number, interval_ns, next_ns, sent_ns, granted_ns, delayed_until_ns

    def __init__(self, order, *, now_ns):
        if not all([0 < node < NODES_MAX for node in (order.node, *order.links)]):
            raise ValueError("a node id is out of range")
        self.node, self.votes_needed = order.node, order.votes_needed
        self.interval_ns, self.usable_ns = order.interval_ns, order.usable_ns
        self.silence_ns = order.silence_ns
        self.holders = sum([1 << node for node in order.holders])
        self.answered_to_all = 0 if order.node in order.holders else min(order.holders, default=0)
        self.grants = sum([1 << node for node in order.grants])
        self.number = order.numbers.get(order.node, 0)
        self.peer_count = 0
        for node, links in order.links.items():
            self.ids[self.peer_count] = node
            self.peer_count += 1
            self.peers[node].links = links
            self.peers[node].number = self.peers[node].request_number = order.numbers.get(node, 0)
        self.mac = blake2s(key=order.key, digest_size=PULSE_BYTES - TEXT_BYTES)
        self.last_pulses = [None] * NODES_MAX
        self.next_ns = now_ns + self.interval_ns // 2 if order.node in order.holders else NEVER

    def progress(self, unsigned char node):
        if node >= NODES_MAX:
            raise ValueError("a node id is out of range")
        return self.peers[node].number, self.peers[node].heard_ns, self.peers[node].asked_ns

    cpdef int64_t doubt_ns(self) noexcept:
        cdef int64_t first = NEVER
        cdef Peer *peer
        cdef int n, link
        for n in range(self.peer_count):
            peer = &self.peers[self.ids[n]]
            if self.holders >> self.ids[n] & 1:
                first = min(first, after(peer.asked_ns, self.silence_ns))
            else:
                first = min(first, after(peer.heard_ns, self.silence_ns))
            for link in range(LINKS_MAX):
                if peer.links >> link & 1:
                    first = min(first, after(peer.link_heard_ns[link], self.silence_ns))
        if self.next_ns != NEVER:  # The grant of the next request also needs a round trip.
            first = min(first, after(self.granted_ns, self.silence_ns + self.interval_ns // 4))
        return first if first < NEVER else 0

    cpdef bytes request(self, int64_t now_ns):
        if now_ns < self.next_ns:
            return None
        self.next_ns = max(self.next_ns + self.interval_ns, now_ns + self.interval_ns // 4)
        self.peers[self.node].asked_ns = now_ns
        return self.build(self.node, now_ns, now_ns)

    cpdef bytes receive(self, bytes pulse, unsigned int link, int64_t now_ns):
        if link >= LINKS_MAX or not self.is_authentic(pulse):
            self.ignored += 1
            return None
        cdef const unsigned char *at = pulse
        cdef int sender = at[2], holder = at[3]
        cdef int64_t number = read_number(at + 4), requested_ns = read_number(at + 12)
        cdef Peer *peer = &self.peers[sender]
        peer.link_heard_ns[link] = now_ns
        if number > peer.number:
            peer.number, peer.heard_ns = number, now_ns
            self.last_pulses[sender] = pulse
        if holder == sender and number > peer.request_number:
            self.note_delay(peer.asked_ns, now_ns)
            peer.request_number, peer.asked_ns = number, now_ns
            return self.build(holder, requested_ns if self.grants >> holder & 1 else 0, now_ns)
        if holder == self.node and peer.granted_ns < requested_ns <= self.peers[holder].asked_ns:
            peer.granted_ns = requested_ns
            self.count_votes(requested_ns, now_ns)
        return None

    cpdef int recipient(self, bytes answer) except -1:
        if len(answer) != PULSE_BYTES:
            raise ValueError("this is no pulse")
        return 0 if answer[3] == self.answered_to_all else answer[3]

    cdef void count_votes(self, int64_t requested_ns, int64_t now_ns) noexcept:
        """Extend a running lease if enough peers have granted this request or a later one."""
        cdef int n, votes = 0
        for n in range(self.peer_count):
            votes += self.peers[self.ids[n]].granted_ns >= requested_ns
        if votes >= self.votes_needed and requested_ns > self.granted_ns and now_ns < self.deadline_ns:
            self.note_delay(self.granted_ns, now_ns)
            self.granted_ns = requested_ns
            self.deadline_ns = max(self.deadline_ns, requested_ns + self.usable_ns)
            self.renewals += 1

    cdef void note_delay(self, int64_t previous_ns, int64_t now_ns) noexcept:
        """Keep the longest delay of a request or grant. The previous request was at `previous_ns`."""
        cdef int64_t delay_ns = now_ns - previous_ns - self.interval_ns
        if previous_ns and delay_ns > self.delay_ns:
            self.delay_ns = delay_ns
            self.delayed_until_ns = now_ns

    cdef bint is_authentic(self, bytes pulse) except -1:
        if len(pulse) != PULSE_BYTES:
            return False
        cdef const unsigned char *at = pulse
        if at[2] >= NODES_MAX or not self.peers[at[2]].links:
            return False
        if pulse == self.last_pulses[at[2]]:
            return True
        cdef bytes expected = self.sign(pulse[:TEXT_BYTES])
        cdef const unsigned char *other = expected
        cdef int n, difference = 0
        for n in range(TEXT_BYTES, PULSE_BYTES):  # This takes the same time for any tag.
            difference |= at[n] ^ other[n]
        return difference == 0

    cdef bytes build(self, int holder, int64_t requested_ns, int64_t now_ns):
        cdef unsigned char text[TEXT_BYTES]
        self.number += 1
        self.sent_ns = now_ns
        text[0], text[1], text[2], text[3] = c"H", c"P", self.node, holder
        write_number(&text[4], self.number)
        write_number(&text[12], requested_ns)
        return self.sign((<char *>text)[:TEXT_BYTES])

    cdef bytes sign(self, bytes text):
        mac = self.mac.copy()
        mac.update(text)
        return text + mac.digest()

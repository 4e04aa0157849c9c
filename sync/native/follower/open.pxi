# Datagrams from a socket -> decrypted, in order -> the receiver's batch.
#
# This does the work of `Opener`, `Inbox` and `StreamReceiver` for the next datagram of an accepted
# session without gaps, and for duplicates of applied datagrams. At any other datagram it stops
# without a change, and the caller passes that one to the reference. As in the reference, a
# duplicate costs only a check of its header.

cdef enum:
    # sync.wire.datagram
    WIRE_HEADER = 48
    WIRE_TAG = 16
    WIRE_VERSION = 2
    WIRE_DELTAS = 1
    WIRE_SENDERS = 64
    STAMP_BYTES = 8

cdef enum:
    ARRIVALS = 64
    # sync.peers.transport.DATAGRAM_BYTES_MAX. The stride is larger, to spread the cache sets.
    ARRIVAL_BYTES = 2048
    ARRIVAL_STRIDE = 2048 + 192

cdef enum:
    OPEN_EMPTY = 0
    OPEN_FULL = 1
    OPEN_RAW = 2
    OPEN_UNKEYED = 3
    OPEN_REST = 4

cdef enum:
    STAMPS = 256
    WAITED_MAX = 256

cdef struct Stream:
    # An accepted session as of the last `stand`, and the key that decrypts it.
    uint64_t session
    uint64_t delivered
    bint accepted
    bint plain  # Nothing is buffered or missing.
    bint moved
    bint keyed
    uint8_t key_id
    uint64_t keyed_session

cdef struct Sealed:
    uint64_t sent_ns
    uint64_t applied_ns
    uint8_t sender


cdef class Arrivals:
    """Receives, decrypts and applies the peers' datagrams natively, as far as they are ordinary.

    Call `load`, then `run` until it returns EMPTY. On FULL, send the batch. On RAW, pass `last` to
    the reference. On UNKEYED, do the same and then call `use_key`. On REST, pass `rest` to the
    reference.
    """

    EMPTY = OPEN_EMPTY
    FULL = OPEN_FULL
    RAW = OPEN_RAW
    UNKEYED = OPEN_UNKEYED
    REST = OPEN_REST
    DESCRIPTORS_MAX = WAITED_MAX

    cdef Receiver receiver
    cdef uint32_t cluster_id
    cdef uint8_t* buffer
    cdef mmsghdr headers[64]
    cdef iovec vectors[64]
    cdef unsigned int filled
    cdef unsigned int next
    cdef Stream streams[64]
    cdef list aeads  # For each sender, the cipher of `keyed_session`.
    cdef Sealed stamps[256]
    cdef unsigned int stamped
    cdef readonly uint64_t copies
    cdef int stopped  # Why `turns` stopped. The next `run` returns it.
    cdef readonly double applied_at  # When `turns` sent its last batch to the kernel.
    # The datagram whose deltas are being applied.
    cdef bytes payload
    cdef uint64_t epoch
    cdef uint8_t sender

    def __cinit__(self, Receiver receiver not None, *, uint32_t cluster_id):
        cdef int i
        self.aeads = [None] * WIRE_SENDERS
        self.receiver = receiver
        self.cluster_id = cluster_id
        self.buffer = <uint8_t*>malloc(ARRIVALS * ARRIVAL_STRIDE)
        if self.buffer == NULL:
            raise MemoryError
        for i in range(ARRIVALS):
            self.vectors[i].iov_base = self.buffer + i * ARRIVAL_STRIDE
            self.vectors[i].iov_len = ARRIVAL_BYTES
            self.headers[i].msg_hdr.msg_iov = &self.vectors[i]
            self.headers[i].msg_hdr.msg_iovlen = 1

    def __dealloc__(self):
        free(self.buffer)

    # -- state from the caller

    def use_key(self, int sender_id, uint64_t session, int key_id, bytes key not None):
        """Set a session's key, after the reference has decrypted a datagram with it."""
        cdef Stream* s = self.stream_of(sender_id)
        assert 0 <= key_id < 256, key_id
        self.aeads[sender_id] = Aead(key)
        s.keyed = True
        s.keyed_session = session
        s.key_id = <uint8_t>key_id

    def forget_keys(self):
        """Discard all session keys, because the keyring has changed."""
        cdef Stream* s
        cdef int i
        for i in range(WIRE_SENDERS):
            s = &self.streams[i]
            s.keyed = False
            self.aeads[i] = None

    def stand(self, int sender_id, uint64_t session, uint64_t delivered, bint plain):
        """Set a sender's accepted session, its delivered seq, and whether it has no gaps
        (`plain`).
        """
        cdef Stream* s = self.stream_of(sender_id)
        s.session = session
        s.delivered = delivered
        s.accepted = True
        s.plain = plain
        s.moved = False

    cdef Stream* stream_of(self, int sender_id) except NULL:
        assert 0 < sender_id < WIRE_SENDERS, sender_id
        return &self.streams[sender_id]

    # -- the socket

    def load(self, int fd, unsigned int limit):
        """Read up to `limit` datagrams from a socket, and return their number. Raises OSError."""
        assert not self.stamped, "the last ones are not all done"
        return self.receive(fd, limit)

    cdef int receive(self, int fd, unsigned int limit) except -1:
        """Fill the buffer with one recvmmsg call, and return the number of datagrams."""
        cdef int got
        assert self.next == self.filled, "the last ones are not all done"
        assert 0 < limit <= ARRIVALS, limit
        self.next = self.filled = 0
        got = recvmmsg(fd, self.headers, limit, MSG_DONTWAIT, NULL)
        if got < 0:
            if errno == EAGAIN or errno == EINTR:
                return 0
            raise OSError(errno, "datagrams of peers")
        self.filled = <unsigned int>got
        return got

    def feed(self, datagrams):
        """Load these datagrams as if they had been read from a socket."""
        cdef bytes one
        cdef unsigned int i = 0
        assert self.next == self.filled and not self.stamped and len(datagrams) <= ARRIVALS
        for one in datagrams:
            self.headers[i].msg_len = <unsigned int>min(<size_t>len(one), <size_t>ARRIVAL_BYTES)
            memcpy(self.vectors[i].iov_base, <const char*>one, self.headers[i].msg_len)
            i += 1
        self.next, self.filled = 0, i

    @property
    def pending(self):
        """Whether `run` has work to do or a stop reason to return."""
        return self.stopped != OPEN_EMPTY or self.payload is not None or self.next < self.filled

    def run(self):
        """Process the loaded datagrams, and return why it stopped: EMPTY, FULL, RAW, UNKEYED or
        REST.
        """
        cdef int why = self.stopped
        self.stopped = OPEN_EMPTY
        self.receiver.look()
        return why or self.go_on()

    def turns(self, list sockets not None, list others not None, int kernel, double until, unsigned int limit):
        """Wait for datagrams and write their deltas to the kernel, in a loop without Python.

        The loop ends when a descriptor in `others` is readable, on a signal, at `until`
        (CLOCK_MONOTONIC), when the kernel refuses a request, or when `run` would stop. The caller
        then sends the batch and calls `run`. Return the index of the socket read last, the number
        of requests that the kernel took, and how many of them were `Batch.absent`.
        """
        cdef pollfd fds[256]
        cdef Batch batch = self.receiver.batch
        cdef int ours = len(sockets)
        cdef int count = ours + len(others)
        cdef int i, ready
        cdef int last = 0
        cdef uint64_t writes = 0
        cdef uint64_t absent = 0
        cdef bint ending = False
        assert self.payload is None and not (batch.messages or self.stopped or self.stamped)
        assert count <= WAITED_MAX, count
        for i in range(count):
            fds[i].fd = sockets[i] if i < ours else others[i - ours]
            fds[i].events = POLLIN
        self.receiver.look()
        while not ending and monotonic_s() < until:
            with nogil:
                ready = wait_readable(fds, count, until - monotonic_s())
            ending = ready <= 0
            for i in range(0 if ending else count):
                ending = ending or (fds[i].revents and (i >= ours or fds[i].revents != POLLIN))
            for i in range(0 if ending else ours):
                if not fds[i].revents:
                    continue
                last = i
                self.receive(fds[i].fd, limit)
                while True:
                    self.stopped = self.go_on()
                    if batch.messages:
                        if not batch.succeeds(kernel, 0):
                            return last, writes, absent
                        writes += batch.messages
                        absent += batch.absent
                        batch.clear()
                    if self.stopped != OPEN_FULL:
                        break
                self.note_applied()
                if self.stopped or self.stamped + limit > STAMPS:
                    return last, writes, absent
        return last, writes, absent

    cdef void note_applied(self) noexcept:
        """Record the current time as the application time of the datagrams that have none yet."""
        cdef unsigned int i = self.stamped
        cdef timespec now
        if i and not self.stamps[i - 1].applied_ns:
            self.applied_at = monotonic_s()
            clock_gettime(CLOCK_BOOTTIME, &now)
            while i and not self.stamps[i - 1].applied_ns:
                i -= 1
                self.stamps[i].applied_ns = now.tv_sec * 1000000000 + now.tv_nsec

    cdef int go_on(self) except -1:
        """Continue with the current datagram and the loaded ones, and return why it stopped."""
        cdef int why
        if self.payload is not None:
            why = self.take()
            if why:
                return why
        while self.next < self.filled:
            why = self.one(<const uint8_t*>self.vectors[self.next].iov_base,
                           self.headers[self.next].msg_len)
            self.next += 1
            if why:
                return why
        return OPEN_EMPTY

    def last(self):
        """Return the datagram at which `run` stopped."""
        assert 0 < self.next <= self.filled
        return (<const char*>self.vectors[self.next - 1].iov_base)[:self.headers[self.next - 1].msg_len]

    def rest(self):
        """Return (sender, seq, remaining deltas, epoch) of the datagram in which `run` stopped."""
        assert self.payload is not None
        payload, self.payload = self.payload, None
        cdef uint32_t at = self.receiver.waiting()
        return self.sender, self.streams[self.sender].delivered, payload[at:], self.epoch

    def moved(self):
        """Return and reset the progress since the last call, as two lists.

        The first has (sender, delivered seq) for each session that advanced. The second has
        (sender, send time in ns, application time by `turns` or 0) for each datagram.
        """
        cdef Stream* s
        cdef int i
        found = []
        for i in range(WIRE_SENDERS):
            s = &self.streams[i]
            if s.moved:
                s.moved = False
                found.append((i, s.delivered))
        stamps = [
            (self.stamps[i].sender, self.stamps[i].sent_ns, self.stamps[i].applied_ns)
            for i in range(<int>self.stamped)
        ]
        self.stamped = 0
        return found, stamps

    # -- one datagram

    cdef int one(self, const uint8_t* d, uint32_t size) except -1:
        """Check, decrypt and apply one datagram. Return OPEN_EMPTY if done, or else why it
        stopped.
        """
        cdef Stream* s
        cdef Sealed* stamp
        cdef uint64_t seq
        cdef uint32_t length
        cdef bytes payload
        if size < WIRE_HEADER + WIRE_TAG or memcmp(d, b"hCTS", 4) or d[4] != WIRE_VERSION:
            return OPEN_RAW
        if d[5] != WIRE_DELTAS or get32(d + 8) != self.cluster_id or d[12] >= WIRE_SENDERS:
            return OPEN_RAW
        length = get16(d + 6)
        s = &self.streams[d[12]]
        if length + WIRE_HEADER + WIRE_TAG != size or not s.accepted or get64(d + 16) != s.session:
            return OPEN_RAW
        seq = get64(d + 32)
        if seq <= s.delivered:
            self.copies += 1
            return OPEN_EMPTY
        if seq != s.delivered + 1 or not s.plain or length < STAMP_BYTES:
            return OPEN_RAW
        if not s.keyed or s.keyed_session != s.session or s.key_id != d[13]:
            return OPEN_UNKEYED
        payload = self.opened(d, length)
        if payload is None:
            return OPEN_RAW
        self.epoch = get64(d + 24)
        if not self.receiver.prepare(payload, STAMP_BYTES, self.epoch):
            return OPEN_RAW
        s.delivered = seq
        s.moved = True
        self.sender = d[12]
        self.payload = payload
        stamp = &self.stamps[self.stamped]
        stamp.sender = self.sender
        stamp.applied_ns = 0
        stamp.sent_ns = get64(<const uint8_t*><const char*>payload)
        self.stamped += 1
        return self.take()

    cdef bytes opened(self, const uint8_t* d, uint32_t length):
        """Decrypt a datagram and return its payload, or None if authentication fails."""
        cdef bytes payload = PyBytes_FromStringAndSize(NULL, length)
        cdef Aead aead = self.aeads[d[12]]
        cdef uint8_t nonce[12]
        memcpy(nonce, d + 40, 8)
        # The low 29 bits of seq below 3 of the type: sync.wire.datagram.nonce_of.
        put32(nonce + 8, <uint32_t>WIRE_DELTAS << 29 | (get32(d + 36) & 0x1FFFFFFF))
        if aead.open(nonce, d, WIRE_HEADER, d + WIRE_HEADER, length, <uint8_t*><char*>payload):
            return payload
        return None

    cdef int take(self) except -1:
        """Apply the current datagram's remaining deltas. Return OPEN_EMPTY, OPEN_FULL or
        OPEN_REST.
        """
        if self.receiver.take_prepared(self.payload, self.epoch, self.sender):
            self.payload = None
            return OPEN_EMPTY
        return OPEN_FULL if self.receiver.batch.is_full() else OPEN_REST

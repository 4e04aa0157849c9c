# The event socket -> deltas, many events a call, without the GIL.

cdef enum:
    PUMP_LIMIT = 0
    PUMP_EMPTY = 1
    PUMP_OVERRUN = 2
    PUMP_RAW = 3
    PUMP_ERROR = 4
    PUMP_NO_MEMORY = 5
    PUMP_OTHER = 6
    PUMP_TIME = 7

cdef enum:
    PUMP_DATAGRAMS = 64
    # The longest event is well under 2,000 bytes. A power of two would make all share cache sets.
    PUMP_BYTES = 4096 + 320
    PUMP_OTHERS_MAX = 63

cdef double PUMP_BURST_S = 0.002


cdef class Drained:
    """The output of one call of `EventPump`, and the reason why it stopped."""

    cdef readonly int why
    cdef readonly int events
    cdef readonly bytes raw  # For RAW, the event that is left to the reference.
    cdef readonly int error  # For ERROR, the errno.
    cdef readonly list runs  # The encoded deltas, as (epoch, bytes, count).
    cdef readonly tuple counts  # (firsts, updates, destroys)
    cdef readonly int lookups
    cdef readonly list deaths  # (group, flow hash)
    cdef readonly int postponed  # The estimated number of postponed flows, except for TCP.
    cdef readonly list connections  # See `take_connections`.


cdef class EventPump:
    """Reads conntrack events and turns them into registry updates and deltas, without the GIL.

    It stops at an event that needs the reference, and returns it raw. Handle that, then call
    again.
    """

    LIMIT = PUMP_LIMIT
    EMPTY = PUMP_EMPTY
    OVERRUN = PUMP_OVERRUN
    RAW = PUMP_RAW
    ERROR = PUMP_ERROR
    OTHER = PUMP_OTHER
    TIME = PUMP_TIME

    cdef FlowTable table
    cdef Sender sender
    cdef Incarnations random
    cdef Holding holding
    cdef Said* said
    cdef uint8_t* buffer
    cdef mmsghdr headers[64]
    cdef iovec vectors[64]
    cdef Heard heard[64]
    cdef unsigned int filled
    cdef unsigned int next
    cdef int error
    cdef double turned_at
    cdef double sent_at
    cdef double gather_until
    cdef bint had_company  # The last turn had several events.
    cdef bint is_gathering  # Events follow each other within `gather_s`.
    cdef public double gather_s  # The shortest time between two reads in `turns`.

    def __cinit__(self, FlowTable table not None, Incarnations random not None, *, int room,
                  int slow_flags, int passed_by, int unpassed, unsigned int own_port, int kernel=-1):
        """`room` is the number of delta bytes in a datagram. Flows with one of the `slow_flags`
        are left to the reference, and so are lookups if there is no request socket `kernel`.
        """
        cdef int i
        self.table = table
        self.random = random
        self.said = <Said*>calloc(1, sizeof(Said))
        self.buffer = <uint8_t*>malloc(PUMP_DATAGRAMS * PUMP_BYTES)
        if self.said == NULL or self.buffer == NULL:
            raise MemoryError
        self.room = room
        self.holding.slow_flags = slow_flags
        self.holding.passed_by = passed_by
        self.holding.unpassed = unpassed
        self.holding.own_port = own_port
        self.holding.kernel = kernel
        for i in range(PUMP_DATAGRAMS):
            self.vectors[i].iov_base = self.buffer + i * PUMP_BYTES
            self.vectors[i].iov_len = PUMP_BYTES
            self.headers[i].msg_hdr.msg_iov = &self.vectors[i]
            self.headers[i].msg_hdr.msg_iovlen = 1

    def __dealloc__(self):
        free(self.said)
        free(self.buffer)

    @property
    def room(self):
        """The number of bytes available for deltas in one datagram."""
        return self.said.room

    @room.setter
    def room(self, uint32_t room):
        assert 256 <= room <= OUT_BYTES, room
        self.said.room = room

    def hold(self, epochs, passing):
        """Set the epoch of each held group, and the groups with a running pass."""
        cdef int group
        memset(self.holding.held, 0, sizeof(self.holding.held))
        memset(self.holding.passing, 0, sizeof(self.holding.passing))
        for group, epoch in epochs.items():
            assert 1 <= group < GROUPS, group
            self.holding.held[group] = 1
            self.holding.epochs[group] = epoch
        for group in passing:
            assert 1 <= group < GROUPS, group
            self.holding.passing[group] = 1

    @property
    def echoes(self):
        """The total number of received events that hafw-syncd itself has caused."""
        return self.said.echoes

    def look_up_first(self, bint labelled):
        """Set whether each new flow is looked up before it is published (`Publisher.labelled`)."""
        self.holding.labelled = labelled

    def postpone(self, uint8_t level):
        """Set which unpublished flows are postponed (`sync.groups.postponed.PostponeLevel`)."""
        self.holding.postpone_level = level

    @property
    def pending(self):
        """The number of events that were received but not processed yet."""
        return self.filled - self.next

    def connect(self, Sender sender not None):
        """Pass future deltas directly to this sender, instead of returning them to the caller."""
        self.sender = sender

    def drain(self, int fd, int limit):
        """Process up to `limit` pending events from a socket, and return the result."""
        cdef int why
        cdef int events = 0
        cdef int said = SENT
        with nogil:
            why = self.run(fd, limit, &events)
            if self.sender is not None:
                said = self.say()
        if why != PUMP_EMPTY:
            self.gather_until = 0.0
        elif self.is_gathering:
            self.gather_until = monotonic_s() + self.gather_s
        return self.outcome(why, events, said)

    def turns(self, int fd, others, double until, double pause_s, int limit, double linger_s=0.0):
        """Wait for events and send their deltas, in a loop without Python.

        The loop ends when a descriptor in `others` is readable or a signal arrives (OTHER), at
        `until` on CLOCK_MONOTONIC (TIME), or when `drain` would stop for any reason but an empty
        socket. Flush the sender afterwards.

        An event after a quiet time is sent at once. Further events stay in the socket until
        `gather_s` after the last read, so `drain` can always send them earlier. If `gather_s` is
        0, only an event within a burst waits `pause_s` for more. Deltas that only close flows wait
        for another delta, until `linger_s` after the last datagram at most.
        """
        cdef pollfd fds[64]
        cdef int why
        cdef int count = 1
        cdef int events = 0
        cdef int said = SENT
        assert self.sender is not None
        assert not any(self.holding.passing[group] for group in range(GROUPS)), "deaths are asked"
        assert len(others) <= PUMP_OTHERS_MAX, len(others)
        fds[0].fd = fd
        for one in others:
            fds[count].fd = one
            count += 1
        with nogil:
            why = self.turn_until(fds, count, until, pause_s, linger_s, limit, &events, &said)
        return self.outcome(why, events, said)

    cdef Drained outcome(self, int why, int events, int said):
        """Raise the error of a native call if it had one, or else return its result."""
        if why == PUMP_NO_MEMORY:
            raise MemoryError
        if self.sender is not None:
            self.sender.check(said)
        return self.take(why, events)

    cdef int turn_until(self, pollfd* fds, int count, double until, double pause_s, double linger_s,
                        int limit, int* events, int* said) noexcept nogil:
        """Run the poll, process and send loop of `turns`, and return why it ended."""
        cdef int why
        cdef int done
        cdef int i
        cdef double wake_at = until
        for i in range(count):
            fds[i].events = POLLIN
            fds[i].revents = 0
        while True:
            # poll does not report events that are already in the buffer.
            if self.next == self.filled and self.is_gathering and self.gather_s:
                # The event socket is not polled, so that its events cause no wake-ups.
                if wait_readable(fds + 1, count - 1, min(until, self.gather_until) - monotonic_s()):
                    return PUMP_OTHER
                if until < self.gather_until:
                    return PUMP_TIME
            elif self.next == self.filled:
                done = wait_readable(fds, count, wake_at - monotonic_s())
                if done == 0 and wake_at < until:
                    said[0] = self.flush()
                    if said[0] == SENT:
                        wake_at = until
                        continue
                if done == 0:
                    return PUMP_TIME
                if done < 0 or done > (fds[0].revents != 0):
                    return PUMP_OTHER
                if self.gather_s:
                    self.is_gathering = monotonic_s() < self.gather_until
                    if self.is_gathering:
                        continue
                # A pause that gains nothing costs as much as a datagram.
                elif monotonic_s() - self.turned_at < (PUMP_BURST_S if self.had_company else 2 * pause_s) and count > 1:
                    if wait_readable(fds + 1, count - 1, pause_s):
                        return PUMP_OTHER
            done = events[0]
            why = self.run(fds[0].fd, limit, events)
            self.had_company = events[0] > done + 1
            if why == PUMP_EMPTY and events[0] > done:
                self.gather_until = monotonic_s() + self.gather_s
            else:  # Neither a backlog nor the first event after a quiet time waits.
                self.gather_until = 0.0
                self.is_gathering = False
            said[0] = self.say()
            if said[0] != SENT or (why != PUMP_EMPTY and why != PUMP_LIMIT):
                return why
            if self.said.is_urgent or not self.sender.pending_used or monotonic_s() >= self.sent_at + linger_s:
                wake_at = until
                said[0] = self.flush()
                if said[0] != SENT:
                    return why
            else:
                wake_at = min(until, self.sent_at + linger_s)
            self.turned_at = monotonic_s()
            if why == PUMP_LIMIT and (events[0] >= limit or not has_room(self.said)):
                return PUMP_LIMIT
            if self.turned_at >= until:
                return PUMP_TIME

    cdef int flush(self) noexcept nogil:
        """Send the deltas that wait in the sender."""
        self.said.is_urgent = False
        self.sent_at = monotonic_s()
        return self.sender.flush_all()

    cdef int say(self) noexcept nogil:
        """Move the encoded deltas to the sender, and add the new flows to its published count."""
        cdef Run* run
        cdef uint32_t i
        cdef int done
        for i in range(self.said.runs_used):
            run = &self.said.runs[i]
            self.sender.published += run.firsts
            done = self.sender.append(run.epoch, self.said.out + run.start, run.size, run.deltas)
            if done != SENT:
                return done
        self.said.used = self.said.runs_used = 0
        return SENT

    def feed(self, bytes datagram not None):
        """Process one event datagram that did not come from the socket, and return the result."""
        cdef Message message
        cdef int why
        if self.next < self.filled or len(datagram) > PUMP_BYTES:
            raise ValueError("events of the socket wait, or the datagram is too long")
        memcpy(self.buffer, <const char*>datagram, len(datagram))
        self.headers[0].msg_len = <unsigned int>len(datagram)
        self.headers[0].msg_hdr.msg_flags = 0
        self.filled, self.next = 1, 1
        self.hear(0)
        why = publish_event(self.table, self.random, &self.holding, self.said, &self.heard[0])
        if why == PUMP_NO_MEMORY:
            raise MemoryError
        return self.take(PUMP_RAW if why == SLOW else PUMP_EMPTY, 1)

    cdef bytes last(self):
        """Return the raw bytes of the event that was processed last."""
        cdef unsigned int i = self.next - 1
        return PyBytes_FromStringAndSize(<char*>self.buffer + i * PUMP_BYTES,
                                         min(self.headers[i].msg_len, <unsigned int>PUMP_BYTES))

    cdef Drained take(self, int why, int events):
        """Move the accumulated deltas and counters into a new `Drained`."""
        cdef Drained drained = Drained.__new__(Drained)
        cdef Said* said = self.said
        cdef uint32_t i
        drained.why, drained.events, drained.error = why, events, self.error
        drained.raw = self.last() if why == PUMP_RAW else b""
        drained.runs, drained.deaths = [], []
        for i in range(said.runs_used):
            start = <char*>said.out + said.runs[i].start
            deltas = PyBytes_FromStringAndSize(start, said.runs[i].size)
            drained.runs.append((said.runs[i].epoch, deltas, said.runs[i].deltas))
        for i in range(said.deaths_used):
            drained.deaths.append((said.deaths[i].group, said.deaths[i].flow))
        drained.counts = said.counts[SAID_FIRST], said.counts[SAID_UPDATE], said.counts[SAID_DESTROY]
        drained.lookups = said.lookups
        drained.connections = take_connections(&said.postponed)
        drained.postponed = said.postponed.count
        said.postponed.count = 0
        said.used = said.runs_used = said.deaths_used = said.lookups = 0
        memset(said.counts, 0, sizeof(said.counts))
        return drained

    cdef int run(self, int fd, int limit, int* events) noexcept nogil:
        """Receive and publish events until `limit` or a reason to stop, which is returned."""
        cdef int done
        while events[0] < limit and has_room(self.said):
            if self.next == self.filled:
                done = self.receive(fd, limit - events[0])
                if done != DONE:
                    return done
            self.next += 1
            events[0] += 1
            done = publish_event(self.table, self.random, &self.holding, self.said,
                                 &self.heard[self.next - 1])
            if done == SLOW:
                return PUMP_RAW
            if done != DONE:
                return PUMP_NO_MEMORY
        return PUMP_LIMIT

    cdef int receive(self, int fd, int limit) noexcept nogil:
        """Read a batch of events with recvmmsg and parse them. Return DONE or the reason to
        stop.
        """
        cdef int got
        cdef int i
        while True:
            got = recvmmsg(fd, self.headers, min(limit, PUMP_DATAGRAMS), MSG_DONTWAIT, NULL)
            if got >= 0 or errno != EINTR:
                break
        self.next = 0
        self.filled = max(got, 0)
        for i in range(got):
            self.hear(i)
        if got > 0:
            return DONE
        if got == 0 or errno == EAGAIN:
            return PUMP_EMPTY
        if errno == ENOBUFS:
            return PUMP_OVERRUN
        self.error = errno
        return PUMP_ERROR

    cdef void hear(self, unsigned int i) noexcept nogil:
        """Parse the received datagram at index `i`. The kernel puts one event into each."""
        cdef const uint8_t* at = self.buffer + i * PUMP_BYTES
        cdef const uint8_t* end = at + self.headers[i].msg_len
        cdef Message message
        # A truncated or multi-message datagram is left to the reference.
        self.heard[i].verdict = SLOW
        if self.headers[i].msg_hdr.msg_flags & MSG_TRUNC or self.headers[i].msg_len > PUMP_BYTES:
            return
        if next_message(&at, end, &message) == 1 and at == end:
            hear_event(self.table, &self.holding, &message, &self.heard[i])

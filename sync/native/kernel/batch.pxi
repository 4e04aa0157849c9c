# A batch of ctnetlink requests that is sent in one system call, and the result of each.

from libc.errno cimport EAGAIN, ENOENT, errno

cdef extern from "<sys/socket.h>" nogil:
    ssize_t send_to_kernel "send"(int fd, const void* buffer, size_t length, int flags)
    ssize_t receive_from_kernel "recv"(int fd, void* buffer, size_t length, int flags)

cdef enum:
    BATCH_OPS_MAX = 64
    BATCH_MESSAGES_MAX = 128
    ANSWER_BYTES = 64 << 10
    NETLINK_NOOP = 1
    NETLINK_ERROR = 2
    NETLINK_HEADER = 16

cdef enum:
    APPLY_CREATE = 0
    APPLY_UPDATE = 1
    APPLY_UPDATE_WITHOUT_TCP = 2
    APPLY_REPLACE = 3
    APPLY_REPLACE_PART_2 = 4
    APPLY_REMOVE = 5
    APPLY_SWEEP = 6
    APPLY_STRICT = 7
    APPLY_ADOPT = 8

_APPLY_NAMES = (
    "create", "update", "update_without_tcp", "replace", "replace", "remove", "sweep", "strict",
    "adopt",
)

cdef struct Request:
    # One message, and the delta it came from: payload `payload`, bytes `start` to `end`.
    uint32_t at
    uint32_t length
    uint32_t payload
    uint32_t start
    uint32_t end
    uint32_t op


cdef class Batch:
    """An ordered batch of ctnetlink requests, which is sent to the kernel in one system call."""

    cdef uint8_t* room
    cdef uint32_t used
    cdef Request requests[128]
    cdef int32_t codes[128]
    cdef readonly uint32_t messages
    cdef readonly uint32_t ops
    cdef list payloads
    cdef uint32_t payload_count
    cdef readonly uint32_t absent  # Deletions that found nothing.
    cdef bint answered  # The batch has been sent.
    cdef int error
    cdef bint of_snapshot  # All requests are from a snapshot, so none depends on another.
    cdef bint mostly_absent  # In the last snapshot batch, most deletions found nothing.

    def __cinit__(self):
        self.payloads = []
        self.room = <uint8_t*>malloc(BATCH_MESSAGES_MAX * MESSAGE_ROOM + ANSWER_BYTES)
        if self.room == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.room)

    # -- filling the batch

    @property
    def full(self):
        """Whether the batch must be sent before more can be added."""
        return self.is_full()

    cdef inline bint is_full(self) noexcept nogil:
        return self.ops == BATCH_OPS_MAX

    cdef int begin(self, bytes payload, uint64_t header_epoch, bint of_snapshot=False) except -1:
        """Record the payload that the following requests come from, for reporting their
        failures.
        """
        assert not self.answered, "its failures are not dealt with"
        self.of_snapshot = of_snapshot and (self.messages == 0 or self.of_snapshot)
        if self.messages == 0:
            self.payloads.clear()
        self.payloads.append((payload, header_epoch))
        self.payload_count = <uint32_t>len(self.payloads)
        return 0

    cdef inline uint8_t* next(self) noexcept nogil:
        """Return where to write the next request. There is always room for MESSAGE_ROOM bytes."""
        return self.room + self.used

    cdef inline void add(self, const NativeDelta* d, uint32_t op, uint32_t length) noexcept nogil:
        """Register the request just written at `next`, with its operation and source delta."""
        cdef Request* request = &self.requests[self.messages]
        request.at = self.used
        request.length = length
        request.payload = self.payload_count - 1
        request.start = d.start
        request.end = d.end
        request.op = op
        self.messages += 1
        self.used += length

    # -- sending the batch

    cpdef clear(self):
        """Empty the batch, after its results have been handled."""
        self.used = self.messages = self.ops = self.absent = 0
        self.answered = False
        self.payloads.clear()

    def request(self, uint32_t index):
        """Return (operation, is a Replace's second message, source bytes, epoch) of one request.

        The source is the delta, or the kernel's dump message for "sweep", "strict" and "adopt".
        """
        if index >= self.messages:
            raise IndexError(index)
        cdef const Request* request = &self.requests[index]
        payload, header_epoch = self.payloads[request.payload]
        return (
            _APPLY_NAMES[request.op], request.op == APPLY_REPLACE_PART_2,
            payload[request.start:request.end], header_epoch,
        )

    def as_messages(self):
        """Return the requests as they will be sent, except for their sequence numbers."""
        cdef uint32_t i
        return [
            (<const char*>self.room)[self.requests[i].at:self.requests[i].at + self.requests[i].length]
            for i in range(self.messages)
        ]

    def send(self, int fd, uint32_t first):
        """Send the batch, numbered from `first`, and return the (index, errno) of each failure.

        Deletions that found nothing are counted in `absent` instead. Until `clear`, another call
        only repeats the result. Raises OSError if the socket fails; it is then unknown what was
        applied.
        """
        cdef uint32_t i
        if self.succeeds(fd, first):
            return []
        if self.error:
            raise OSError(self.error, "a batch of requests")
        return [(i, self.codes[i]) for i in range(self.messages) if self.codes[i]]

    cdef bint succeeds(self, int fd, uint32_t first) except -1:
        """Send the batch unless it was already sent, and return True if no request failed."""
        cdef uint32_t i
        cdef bint failed = False
        if not self.answered:
            self.check(first)
            with nogil:
                if self.of_snapshot and self.mostly_absent:
                    self.error = self.create_first(fd, first)
                else:
                    self.error = self.exchange(fd, first)
            self.answered = True
        for i in range(self.messages):
            if self.codes[i] == ENOENT and self.requests[i].op in (APPLY_REPLACE, APPLY_REMOVE, APPLY_SWEEP):
                self.codes[i] = 0
                self.absent += 1
            failed = failed or self.codes[i]
        if self.of_snapshot:
            self.mostly_absent = 4 * self.absent > 3 * self.ops
        return not (failed or self.error)

    cdef int create_first(self, int fd, uint32_t first) noexcept nogil:
        """Send the batch without the deletions of its replacements, then redo the failed ones in
        full.

        In an empty table, a deletion and its error cost as much as the creation. Return 0 or an
        errno.
        """
        cdef uint32_t i
        cdef int code
        cdef bint again = False
        for i in range(self.messages):
            if self.requests[i].op == APPLY_REPLACE:
                self.set_kind(i, NETLINK_NOOP)
                self.codes[i] = ENOENT
        code = self.exchange(fd, first)
        for i in range(self.messages):
            if self.requests[i].op == APPLY_REPLACE_PART_2 and self.codes[i]:
                self.set_kind(i - 1, CTB_DELETE)
                self.codes[i - 1] = self.codes[i] = 0
                again = True
            else:
                self.set_kind(i, NETLINK_NOOP)
        return self.exchange(fd, first) if again and not code else code

    cdef inline void set_kind(self, uint32_t index, uint16_t kind) noexcept nogil:
        """Overwrite a request's netlink type. The kernel skips a NOOP (netlink_rcv_skb)."""
        memcpy(self.room + self.requests[index].at + 4, &kind, 2)

    cdef int check(self, uint32_t first) except -1:
        """Number the requests from `first`, and assert that no DELETE lacks a tuple.

        Such a request would flush the table.
        """
        cdef uint32_t i
        cdef uint32_t length
        cdef uint16_t kind
        cdef uint8_t* message
        for i in range(self.messages):
            message = self.room + self.requests[i].at
            memcpy(&length, message, 4)
            memcpy(&kind, message + 4, 2)
            assert length == self.requests[i].length and length >= 24 and length % 4 == 0, length
            assert kind == CTB_NEW or is_one_delete(message, length), kind
            length = first + i
            memcpy(message + 8, &length, 4)
            self.codes[i] = 0
        return 0

    cdef int exchange(self, int fd, uint32_t first) noexcept nogil:
        """Send the requests and record the errno of each. Return 0, or the socket's errno.

        The kernel processes requests inside the sending call, so all replies are queued when it
        returns.
        """
        cdef ssize_t got
        cdef uint8_t* answers = self.room + BATCH_MESSAGES_MAX * MESSAGE_ROOM
        if send_to_kernel(fd, self.room, self.used, MSG_DONTWAIT) < 0:
            return errno
        while True:
            got = receive_from_kernel(fd, answers, ANSWER_BYTES, MSG_DONTWAIT)
            if got < 0:
                return 0 if errno == EAGAIN else errno
            read_errors(answers, <uint32_t>got, first, self.codes, self.messages)


cdef void read_errors(
    const uint8_t* answers, uint32_t total, uint32_t first, int32_t* codes, uint32_t count
) noexcept nogil:
    """Store the errno of each NLMSG_ERROR in `codes`, by request number. Stop at a truncated
    one.
    """
    cdef uint32_t at = 0
    cdef uint32_t length, number
    cdef uint16_t kind
    cdef int32_t code
    while total - at >= NETLINK_HEADER:
        memcpy(&length, answers + at, 4)
        memcpy(&kind, answers + at + 4, 2)
        memcpy(&number, answers + at + 8, 4)
        if length < NETLINK_HEADER or length > total - at:
            return
        if kind == NETLINK_ERROR and length >= NETLINK_HEADER + 4:
            memcpy(&code, answers + at + NETLINK_HEADER, 4)
            if number - first < count:
                codes[number - first] = <int32_t>(0 - <uint32_t>code)
        length = (length + 3) & ~<uint32_t>3
        if length > total - at:
            return
        at += length

# The loop that connects a `Renewer` to the sockets, the clock and the gate. Shell.
# It reads the clock where cluster/leased/daemon.py does: after receiving, and before sending.

from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from libc.string cimport memcmp
from posix.time cimport CLOCK_BOOTTIME, CLOCK_MONOTONIC, CLOCK_MONOTONIC_RAW, clock_gettime, timespec
from posix.types cimport clockid_t

cdef extern from "<poll.h>" nogil:
    enum: POLLIN
    struct pollfd:
        int fd
        short events, revents
    int ppoll(pollfd *fds, unsigned long count, const timespec *timeout, const void *signals)

cdef extern from "<sys/socket.h>" nogil:
    enum:
        MSG_DONTWAIT
        MSG_PEEK
        MSG_TRUNC
    struct sockaddr
    ssize_t recv(int fd, void *data, size_t size, int flags)
    ssize_t sendto(int fd, const void *data, size_t size, int flags, const sockaddr *to, unsigned int to_size)

cdef enum:
    DRAIN_ROUNDS_MAX = 64  # Rounds of waiting pulses after a deadline, so that a flood cannot postpone it.
    BEACON_BYTES_MAX = 2048  # A longer beacon of hafw-syncd is left to Python.


cdef int64_t read_ns(clockid_t clock) noexcept nogil:
    cdef timespec now
    clock_gettime(clock, &now)
    return <int64_t>now.tv_sec * 1_000_000_000 + now.tv_nsec


cdef int64_t boottime_ns() noexcept nogil:
    return read_ns(CLOCK_BOOTTIME)


cdef class PulseLoop:
    """A replacement for `select` that exchanges pulses while it waits."""

    cdef Renewer renewer
    cdef pollfd *fds
    cdef int fd_count, link_count
    cdef dict targets
    cdef list gates
    cdef readonly list delays_ns
    cdef readonly int send_errors
    cdef bytes beacon
    cdef int beacon_fd
    cdef int64_t beacon_lifetime_ns
    cdef readonly int64_t beacon_ns
    cdef int64_t skew_ns, skew_tolerance_ns

    def __cinit__(self, Renewer renewer not None, list links, list others, dict targets, list gates):
        self.renewer, self.targets, self.gates, self.delays_ns = renewer, targets, gates, []
        self.link_count, self.fd_count = len(links), len(links) + len(others)
        self.fds = <pollfd *>PyMem_Calloc(self.fd_count, sizeof(pollfd))
        if self.fds == NULL:
            raise MemoryError
        for n, fd in enumerate(links + others):
            self.fds[n].fd, self.fds[n].events = fd, POLLIN

    def __dealloc__(self):
        PyMem_Free(self.fds)

    def expect_beacon(self, int fd, bytes beacon not None, int64_t heard_ns, int64_t lifetime_ns):
        self.beacon_fd = fd
        self.beacon = beacon
        self.beacon_ns = heard_ns
        self.beacon_lifetime_ns = lifetime_ns

    def expect_skew(self, int64_t skew_ns, int64_t tolerance_ns):
        self.skew_ns = skew_ns
        self.skew_tolerance_ns = tolerance_ns

    def wait(self, int64_t until_ns, bint until_doubt):
        cdef Renewer renewer = self.renewer
        cdef int64_t now_ns, end_ns, due_ns
        cdef int n, found = 1, late_rounds = 0
        cdef list ready = []
        while not ready and found >= 0:
            now_ns, due_ns = boottime_ns(), renewer.next_ns
            end_ns = min(until_ns, renewer.doubt_ns()) if until_doubt else until_ns
            if self.beacon is not None:
                end_ns = min(end_ns, self.beacon_ns + self.beacon_lifetime_ns)
            if now_ns >= end_ns:
                late_rounds += 1
                if not found or late_rounds > DRAIN_ROUNDS_MAX:
                    break
            elif now_ns >= due_ns:
                self.send(renewer.request(now_ns), 0)
                self.delays_ns.append(now_ns - due_ns)
                continue
            found = self.poll(max(0, min(end_ns, due_ns) - now_ns))
            for n in range(self.fd_count if found > 0 else 0):
                if self.fds[n].revents and not (self.take_pulse(n) if n < self.link_count else self.take_beacon(n)):
                    ready.append(self.fds[n].fd)
            if self.is_slewed():
                break
        return ready

    cdef bint is_slewed(self) noexcept:
        """Return True if the core must correct the leases for a slew of the clock."""
        cdef int64_t gain_ns = read_ns(CLOCK_MONOTONIC) - read_ns(CLOCK_MONOTONIC_RAW) - self.skew_ns
        return 0 < self.skew_tolerance_ns < max(gain_ns, -gain_ns)

    cdef int poll(self, int64_t wait_ns) noexcept:
        cdef timespec timeout
        timeout.tv_sec, timeout.tv_nsec = wait_ns // 1_000_000_000, wait_ns % 1_000_000_000
        with nogil:
            return ppoll(self.fds, self.fd_count, &timeout, NULL)

    cdef bint take_beacon(self, int index) except -1:
        """Take a descriptor's next datagram if it is the expected beacon. Otherwise return False."""
        cdef char data[BEACON_BYTES_MAX]
        if self.beacon is None or self.fds[index].fd != self.beacon_fd:
            return False
        cdef ssize_t size = recv(self.beacon_fd, data, BEACON_BYTES_MAX, MSG_DONTWAIT | MSG_PEEK | MSG_TRUNC)
        if size != len(self.beacon) or size > BEACON_BYTES_MAX or memcmp(data, <char *>self.beacon, size):
            return False
        recv(self.beacon_fd, data, BEACON_BYTES_MAX, MSG_DONTWAIT)
        self.beacon_ns = boottime_ns()
        return True

    cdef bint take_pulse(self, int link) except -1:
        """Handle a link's next datagram. If it is no pulse, leave it queued and return False."""
        cdef char data[PULSE_BYTES]
        cdef int fd = self.fds[link].fd
        cdef ssize_t size = recv(fd, data, PULSE_BYTES, MSG_DONTWAIT | MSG_PEEK | MSG_TRUNC)
        if size != PULSE_BYTES or data[0] != c"H" or data[1] != c"P":
            return False
        recv(fd, data, PULSE_BYTES, MSG_DONTWAIT)
        cdef Renewer renewer = self.renewer
        cdef int64_t now_ns = boottime_ns(), old_ns = renewer.deadline_ns, doubt_ns = renewer.doubt_ns()
        cdef bytes answer = renewer.receive(data[:PULSE_BYTES], link, now_ns)
        if answer is not None:
            self.send(answer, renewer.recipient(answer))
            if doubt_ns and renewer.next_ns == NEVER:  # A voter has no timer but its doubt.
                self.delays_ns.append(max(0, now_ns - doubt_ns))
        if renewer.deadline_ns > old_ns:
            for gate in self.gates:
                extend_deadline(gate, renewer.deadline_ns, now_ns)
        return True

    cdef int send(self, bytes pulse, int node) except -1:
        cdef int fd
        cdef bytes to
        for fd, to in self.targets.get(node, ()):
            self.send_errors += sendto(fd, <char *>pulse, len(pulse), MSG_DONTWAIT, <sockaddr *><char *>to, len(to)) < 0
        return 0


cdef int extend_deadline(cell, int64_t deadline_ns, int64_t now_ns) except -1:
    """Postpone one deadline of a gate with a single store. A closed gate stays closed."""
    cdef Py_buffer view
    PyObject_GetBuffer(cell, &view, PyBUF_WRITABLE)
    if view.len == sizeof(int64_t) and now_ns < (<int64_t *>view.buf)[0] < deadline_ns:
        (<volatile int64_t *>view.buf)[0] = deadline_ns
    PyBuffer_Release(&view)
    return 0

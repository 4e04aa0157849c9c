# The loop with which a BACKUP asks one peer's kernel for signs of life (ADR 0089). Shell.
#
# It runs in a thread of its own, without the GIL. bpf/sign_of_life.bpf.c verifies the answers and
# notes them in the shared `Watch`, so each request costs one wake-up and one send.
#
# A request goes over one path. If it is unanswered at the next wake-up, it is repeated as a
# broadcast over all paths. Only unanswered requests count, so a pause of this machine is no evidence.
# Once a second, a survey shows whether enough paths answer for their silence to mean anything.

from libc.string cimport memcpy, memset
from posix.time cimport nanosleep
from posix.unistd cimport write

cdef extern from "<sys/random.h>" nogil:
    ssize_t getrandom(void *data, size_t size, unsigned int flags)

cdef extern from "<linux/if_packet.h>" nogil:
    struct sockaddr_ll:
        unsigned short sll_family, sll_protocol
        int sll_ifindex

cdef enum:
    PATHS_MAX = 16
    QUESTION = 0
    SURVEY = 1
    FRAME_BYTES = 60
    MAC_BYTES = 6
    TYPE_AT = 12
    CHALLENGE_AT = 24
    CHALLENGES_DRAWN = 32
    INTERVAL_NS = 2_000_000
    RETRY_NS = 1_000_000
    IDLE_NS = 20_000_000
    SURVEY_NS = 1_000_000_000

cdef struct Path:
    uint64_t ifindex
    unsigned char mac[8]

cdef struct Watch:
    uint64_t challenges[2]
    uint64_t answered[2]
    unsigned char macs[PATHS_MAX][8]


cdef int first_path(uint64_t paths) noexcept nogil:
    """Return the number of the lowest bit that is set. Links come before segments."""
    cdef int path = 0
    while not paths >> path & 1:
        path += 1
    return path


cdef class Watcher:
    """The requests to one peer. `run` does the work, and other threads use the attributes."""

    cdef Py_buffer page
    cdef Path *paths
    cdef Watch *watch
    cdef unsigned char frame[FRAME_BYTES]
    cdef uint64_t drawn[CHALLENGES_DRAWN]
    cdef int drawn_left, fd, wake_fd, path
    cdef public bint is_stopped, needs_two_paths
    cdef public int64_t wait_ns, silence_ns
    cdef readonly bint is_answered
    cdef readonly int64_t suspicions, waited_ns

    def __cinit__(self, page, unsigned char node, bytes request not None, int fd, int wake_fd):
        PyObject_GetBuffer(page, &self.page, PyBUF_WRITABLE)
        if <size_t>self.page.len < PATHS_MAX * sizeof(Path) + (node + 1) * sizeof(Watch) or len(request) != FRAME_BYTES:
            raise ValueError("the page or the request has the wrong size")
        self.paths = <Path *>self.page.buf
        self.watch = <Watch *>(self.paths + PATHS_MAX) + node
        memcpy(self.frame, <char *>request, FRAME_BYTES)
        self.fd = fd
        self.wake_fd = wake_fd

    def __dealloc__(self):
        PyBuffer_Release(&self.page)

    def run(self):
        cdef int64_t survey_ns = 0, unanswered_ns = 0
        with nogil:
            while not self.is_stopped:
                if boottime_ns() >= survey_ns and not unanswered_ns:
                    self.survey(survey_ns != 0)
                    survey_ns = boottime_ns() + SURVEY_NS
                if self.is_answered or self.begins_to_answer():
                    unanswered_ns = self.ask(unanswered_ns)
                else:
                    sleep_for(IDLE_NS)

    cdef void survey(self, bint has_result) noexcept nogil:
        """Judge the last survey, and begin the next one."""
        cdef uint64_t answered = self.watch.answered[SURVEY] if has_result else 0
        cdef int path
        if self.is_answered and not self.are_enough(answered):
            self.is_answered = False
            self.wake()
        if answered:
            self.path = first_path(answered)
        self.draw(SURVEY)
        for path in range(PATHS_MAX):
            self.send(SURVEY, path, not answered >> path & 1)

    cdef bint begins_to_answer(self) noexcept nogil:
        cdef uint64_t answered = self.watch.answered[SURVEY]
        if self.are_enough(answered):
            self.path = first_path(answered)
            self.is_answered = True
            self.wake()
        return self.is_answered

    cdef bint are_enough(self, uint64_t paths) noexcept nogil:
        return (paths & (paths - 1) if self.needs_two_paths else paths) != 0

    cdef int64_t ask(self, int64_t unanswered_ns) noexcept nogil:
        """Send one request and wait. Return the sum of the intervals that had no answer."""
        cdef int64_t interval_ns = RETRY_NS if unanswered_ns else INTERVAL_NS
        cdef int path
        if unanswered_ns:
            for path in range(PATHS_MAX):
                self.send(QUESTION, path, True)
        else:
            self.draw(QUESTION)
            self.send(QUESTION, self.path, False)
        sleep_for(interval_ns)
        cdef uint64_t answered = self.watch.answered[QUESTION]
        if answered:
            self.path = first_path(answered)
            self.silence_ns = max(self.silence_ns, unanswered_ns)
            return 0
        unanswered_ns += interval_ns
        if unanswered_ns < self.wait_ns:
            return unanswered_ns
        self.waited_ns = unanswered_ns
        self.suspicions += 1
        self.draw(SURVEY)  # Only the next survey can show that the peer is back.
        self.is_answered = False
        self.wake()
        return 0

    cdef void draw(self, int question) noexcept nogil:
        """Give a question a new challenge, and forget the answers to the old one."""
        while self.drawn_left <= 0:  # A signal can interrupt the wait for entropy after a boot.
            self.drawn_left = getrandom(self.drawn, sizeof(self.drawn), 0) // <int>sizeof(uint64_t)
        self.drawn_left -= 1
        (<volatile uint64_t *>self.watch.challenges)[question] = self.drawn[self.drawn_left]
        (<volatile uint64_t *>self.watch.answered)[question] = 0

    cdef void send(self, int question, int path, bint is_broadcast) noexcept nogil:
        """Send a request over a path, if it exists. A failure counts like a missing answer."""
        cdef sockaddr_ll to
        if not self.paths[path].ifindex:
            return
        memset(&to, 0, sizeof(to))
        to.sll_ifindex = self.paths[path].ifindex
        memcpy(&to.sll_protocol, self.frame + TYPE_AT, sizeof(to.sll_protocol))
        if is_broadcast:
            memset(self.frame, 0xFF, MAC_BYTES)
        else:
            memcpy(self.frame, self.watch.macs[path], MAC_BYTES)
        memcpy(self.frame + MAC_BYTES, self.paths[path].mac, MAC_BYTES)
        memcpy(self.frame + CHALLENGE_AT, &self.watch.challenges[question], sizeof(uint64_t))
        sendto(self.fd, self.frame, FRAME_BYTES, MSG_DONTWAIT, <sockaddr *>&to, sizeof(to))

    cdef bint wake(self) noexcept nogil:
        """End the lease loop's wait. If that fails, a wake-up is pending already."""
        return write(self.wake_fd, b"!", 1) > 0


cdef void sleep_for(int64_t duration_ns) noexcept nogil:
    """Sleep for the whole duration, also if a signal arrives."""
    cdef timespec left
    left.tv_sec = 0
    left.tv_nsec = duration_ns
    while nanosleep(&left, &left):
        pass

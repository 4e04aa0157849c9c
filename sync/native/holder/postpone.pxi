# Which unpublished flows are postponed, as `sync.groups.postponed` decides for plain flows.

cdef enum:
    POSTPONE_YOUNG = 2
    TCP_LAST_ACK = 6
    SAMPLE_EVERY = 64
    CONNECTION_NOTES_MAX = 256

cdef struct ConnectionNote:
    # An event of a postponed TCP connection. `flow` is valid only if the connection is open.
    uint64_t hashed
    bint is_open
    Flow flow

cdef struct Postponed:
    # What was postponed since the caller last collected it.
    uint32_t count
    uint32_t notes_used
    ConnectionNote notes[256]


cdef class YoungFlow:
    """A postponed TCP connection. Most close before anybody needs their key."""

    cdef Flow flow

    @property
    def key(self):
        """The key by which the kernel finds the flow."""
        return key_of(&self.flow)


cdef inline bint may_postpone(const Flow* flow) noexcept nogil:
    """Return True if this module can decide whether an unpublished flow is postponed.

    That needs neither the flow's helper nor its sequence adjustment. An expected flow depends on
    its master, which the reference looks up.
    """
    return not (flow.rich & ~<uint32_t>(RICH_HELPER | RICH_SEQADJ) or flow.status & STATUS_EXPECTED)


cdef inline bint can_wait(const Flow* flow, int level) noexcept nogil:
    """Return True if an unpublished flow is postponed for as long as it stays in this state."""
    if not level:
        return False
    if not flow.status & STATUS_SEEN_REPLY:
        return True
    if level < POSTPONE_YOUNG:
        return False
    if flow.has_tcp:
        return TCP_LAST_ACK <= flow.tcp_state <= TCP_CLOSE
    return flow.proto in (PROTO_UDP, PROTO_ICMP, PROTO_ICMPV6) and not flow.status & STATUS_ASSURED


cdef bint postpone_event(Postponed* postponed, int level, uint64_t h, const Flow* flow,
                         int kind) noexcept nogil:
    """Return True if the event is dropped, as `PostponedFlows.holds_back`. A note must fit."""
    cdef bint waits = can_wait(flow, level)
    cdef ConnectionNote* note = &postponed.notes[postponed.notes_used]
    if flow.proto != PROTO_TCP:
        if waits and kind == EVENT_NEW and flow.kernel_id % SAMPLE_EVERY == 0:
            postponed.count += SAMPLE_EVERY
        return waits
    if kind == EVENT_DESTROY or level < POSTPONE_YOUNG:
        return False
    postponed.notes_used += 1
    note.hashed = h
    note.is_open = not waits
    if note.is_open:
        note.flow = flow[0]
    return True


cdef list take_connections(Postponed* postponed):
    """Remove the notes, and return each as (flow hash, `YoungFlow` or None if it has closed)."""
    cdef list connections = []
    cdef YoungFlow young
    cdef uint32_t i
    for i in range(postponed.notes_used):
        young = None
        if postponed.notes[i].is_open:
            young = YoungFlow.__new__(YoungFlow)
            young.flow = postponed.notes[i].flow
        connections.append((postponed.notes[i].hashed, young))
    postponed.notes_used = 0
    return connections

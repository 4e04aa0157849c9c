# The annex: the labels, SCTP state and master that the registry keeps outside a flow's slot. It is
# a byte that says which parts are present, followed by those parts. Equal annexes have equal
# bytes.

cdef enum:
    ANNEX_LABELS = 1
    ANNEX_SCTP = 2
    ANNEX_MASTER = 4
    ANNEX_BYTES_MAX = 1 + 17 + 9 + 40


cdef inline bint has_labels(const Flow* flow) noexcept nogil:
    """Return True if any label bit of the flow is set."""
    cdef uint8_t i
    for i in range(flow.labels_len):
        if flow.labels[i]:
            return True
    return False


cdef inline uint8_t annex_parts(const Flow* flow) noexcept nogil:
    """Return the ANNEX_* bits of the attributes that this flow needs an annex for."""
    return has_labels(flow) * ANNEX_LABELS | flow.has_sctp * ANNEX_SCTP | flow.has_master * ANNEX_MASTER


cdef bytes annex_of(const Flow* flow):
    """Serialize a flow's labels, SCTP state and master into its annex."""
    cdef uint8_t room[ANNEX_BYTES_MAX]
    cdef size_t used = 1
    room[0] = annex_parts(flow)
    if room[0] & ANNEX_LABELS:
        room[1] = flow.labels_len
        memcpy(room + 2, flow.labels, flow.labels_len)
        used += 1 + flow.labels_len
    if flow.has_sctp:
        memcpy(room + used, &flow.sctp, sizeof(Sctp))
        used += sizeof(Sctp)
    if flow.has_master:
        memcpy(room + used, &flow.master, sizeof(OneTuple))
        used += sizeof(OneTuple)
    return room[:used]


cdef void complete_by(Flow* flow, const uint8_t* annex) noexcept nogil:
    """Fill in the attributes that `flow` lacks from its annex, as `publisher.with_known` does."""
    cdef uint8_t lacking = annex[0] & ~annex_parts(flow)
    cdef const uint8_t* at = annex + 1
    if lacking & ANNEX_LABELS:
        flow.labels_len = at[0]
        memcpy(flow.labels, at + 1, at[0])
    if annex[0] & ANNEX_LABELS:
        at += 1 + at[0]
    if lacking & ANNEX_SCTP:
        flow.has_sctp = 1
        memcpy(&flow.sctp, at, sizeof(Sctp))
    if annex[0] & ANNEX_SCTP:
        at += sizeof(Sctp)
    if lacking & ANNEX_MASTER:
        flow.has_master = 1
        memcpy(&flow.master, at, sizeof(OneTuple))

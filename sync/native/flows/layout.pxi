# A flow as a C struct, its conversion from and to Python, and big-endian accessors.

from libc.stdint cimport int16_t, int32_t, int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from hafw.base.flow import FlowEntry, FlowKey, SctpState, TcpState, Tuple

cdef enum:
    FAMILY_V4 = 2
    FAMILY_V6 = 10
    PROTO_ICMP = 1
    PROTO_TCP = 6
    PROTO_UDP = 17
    PROTO_GRE = 47
    PROTO_ICMPV6 = 58
    PROTO_SCTP = 132
    STATUS_EXPECTED = 1 << 0
    STATUS_SEEN_REPLY = 1 << 1
    STATUS_ASSURED = 1 << 2
    STATUS_CONFIRMED = 1 << 3
    STATUS_SEQ_ADJUST = 1 << 6
    TCP_ESTABLISHED = 3
    TCP_TIME_WAIT = 7
    TCP_CLOSE = 8
    TCP_STATE_NONE = 15
    SCTP_STATE_MAX = 8
    HELPER_BYTES_MAX = 16
    LABELS_BYTES_MAX = 16

cdef enum:
    # The bits of `Flow.rich`, each a reason to leave the flow to the reference.
    RICH_MASTER = 1 << 0  # The master has another address family.
    RICH_SEQADJ = 1 << 1
    RICH_SYNPROXY = 1 << 3
    RICH_HELPER = 1 << 4
    RICH_ODD = 1 << 5
    RICH_SCTP = 1 << 6  # Any protocol state in an unknown layout.

cdef struct OneTuple:
    uint8_t src[16]
    uint8_t dst[16]
    uint16_t sport
    uint16_t dport
    uint16_t zone
    uint8_t family
    uint8_t proto

cdef packed struct Sctp:
    uint32_t vtag_orig
    uint32_t vtag_reply
    uint8_t state

cdef struct Flow:
    # hafw.base.flow.FlowEntry. Addresses as on the wire, keys (ports; ICMP id, type << 8 | code) in
    # host order. A reply of another family or protocol than the original is RICH_ODD.
    uint8_t osrc[16]
    uint8_t odst[16]
    uint8_t rsrc[16]
    uint8_t rdst[16]
    uint32_t status
    uint32_t mark
    uint32_t timeout
    uint32_t kernel_id
    uint32_t rich
    uint16_t zone
    uint16_t osport
    uint16_t odport
    uint16_t rsport
    uint16_t rdport
    uint8_t family
    uint8_t proto
    uint8_t has_timeout
    uint8_t has_kernel_id
    uint8_t has_tcp
    uint8_t tcp_state
    uint8_t wscale_orig
    uint8_t wscale_reply
    uint8_t flags_orig
    uint8_t flags_reply
    uint8_t helper_len
    uint8_t labels_len
    uint8_t helper[16]
    uint8_t labels[16]
    uint8_t has_sctp
    uint8_t has_master
    Sctp sctp
    OneTuple master  # Its zone and the bytes after an IPv4 address are zero.


cdef inline size_t address_bytes(const Flow* flow) noexcept nogil:
    return 16 if flow.family == FAMILY_V6 else 4


cdef inline uint16_t get16(const uint8_t* at) noexcept nogil:
    return <uint16_t>(at[0] << 8 | at[1])


cdef inline uint32_t get32(const uint8_t* at) noexcept nogil:
    return <uint32_t>at[0] << 24 | <uint32_t>at[1] << 16 | <uint32_t>at[2] << 8 | at[3]


cdef inline uint64_t get64(const uint8_t* at) noexcept nogil:
    return <uint64_t>get32(at) << 32 | get32(at + 4)


cdef inline void put16(uint8_t* at, uint16_t value) noexcept nogil:
    at[0] = <uint8_t>(value >> 8)
    at[1] = <uint8_t>value


cdef inline void put32(uint8_t* at, uint32_t value) noexcept nogil:
    at[0] = <uint8_t>(value >> 24)
    at[1] = <uint8_t>(value >> 16)
    at[2] = <uint8_t>(value >> 8)
    at[3] = <uint8_t>value


cdef inline void put64(uint8_t* at, uint64_t value) noexcept nogil:
    put32(at, <uint32_t>(value >> 32))
    put32(at + 4, <uint32_t>value)


cdef int tuple_from(object flow, uint8_t* src, uint8_t* dst, uint16_t* sport, uint16_t* dport,
                    uint8_t* family, uint8_t* proto) except -1:
    """Copy a Python `Tuple` into C fields, asserting the address lengths."""
    cdef bytes one = flow.src
    cdef bytes two = flow.dst
    family[0] = flow.family
    proto[0] = flow.proto
    cdef Py_ssize_t size = 16 if family[0] == FAMILY_V6 else 4
    assert len(one) == size, flow
    assert len(two) == size, flow
    memcpy(src, <const char*>one, size)
    memcpy(dst, <const char*>two, size)
    sport[0] = flow.sport
    dport[0] = flow.dport
    return 0


cdef int key_from(object key, Flow* flow) except -1:
    """Copy the zone and original tuple of a `FlowKey` into a C flow."""
    flow.zone = key.zone
    return tuple_from(key.orig, flow.osrc, flow.odst, &flow.osport, &flow.odport,
                      &flow.family, &flow.proto)


cdef int flow_from(object entry, Flow* flow) except -1:
    """Copy a `FlowEntry` into a C flow, and record in `rich` what did not fit."""
    cdef uint8_t family = 0
    cdef uint8_t proto = 0
    memset(flow, 0, sizeof(Flow))
    key_from(entry.key, flow)
    tuple_from(entry.reply, flow.rsrc, flow.rdst, &flow.rsport, &flow.rdport, &family, &proto)
    if family != flow.family or proto != flow.proto:
        flow.rich |= RICH_ODD
    flow.status = entry.status
    flow.mark = entry.mark
    if entry.timeout_s is not None:
        flow.has_timeout = 1
        flow.timeout = entry.timeout_s
    if entry.kernel_id is not None:
        flow.has_kernel_id = 1
        flow.kernel_id = entry.kernel_id
    tcp = entry.tcp
    if tcp is not None:
        flow.has_tcp = 1
        flow.tcp_state = tcp.state
        flow.flags_orig, flow.flags_reply = tcp.flags_orig, tcp.flags_reply
        flow.wscale_orig, flow.wscale_reply = tcp.wscale_orig, tcp.wscale_reply
    if entry.helper is not None:
        flow.rich |= RICH_HELPER
        flow.helper_len = text_from(entry.helper.encode("ascii", "replace"), flow.helper, flow)
    if entry.labels is not None:
        flow.labels_len = text_from(entry.labels, flow.labels, flow)
    if entry.seqadj is not None:
        flow.rich |= RICH_SEQADJ
    if entry.master is not None:
        flow.has_master = 1
        tuple_from(entry.master, flow.master.src, flow.master.dst, &flow.master.sport, &flow.master.dport,
                   &flow.master.family, &flow.master.proto)
        if flow.master.family != flow.family:
            flow.rich |= RICH_MASTER
    if entry.synproxy is not None:
        flow.rich |= RICH_SYNPROXY
    if entry.sctp is not None:
        flow.has_sctp = 1
        flow.sctp = Sctp(entry.sctp.vtag_orig, entry.sctp.vtag_reply, entry.sctp.state)
    return 0


cdef uint8_t text_from(bytes text, uint8_t* room, Flow* flow) except? 0:
    """Copy 1 to 16 bytes into `room` and return their number. Any other length sets RICH_ODD."""
    cdef Py_ssize_t size = len(text)
    if not 1 <= size <= 16:
        flow.rich |= RICH_ODD
        return 0
    memcpy(room, <const char*>text, size)
    return <uint8_t>size


cdef object tuple_of(const Flow* flow, bint reply):
    """Return a C flow's original or reply tuple as a Python `Tuple`."""
    cdef size_t size = address_bytes(flow)
    if reply:
        return Tuple(flow.family, flow.proto, flow.rsrc[:size], flow.rdst[:size],
                     flow.rsport, flow.rdport)
    return Tuple(flow.family, flow.proto, flow.osrc[:size], flow.odst[:size],
                 flow.osport, flow.odport)


cdef object key_of(const Flow* flow):
    """Return a C flow's `FlowKey`."""
    return FlowKey(flow.zone, tuple_of(flow, False))


cdef object master_of(const Flow* flow):
    """Return a C flow's master as a Python `Tuple`, or None."""
    cdef const OneTuple* one = &flow.master
    cdef size_t size = 16 if one.family == FAMILY_V6 else 4
    if not flow.has_master:
        return None
    return Tuple(one.family, one.proto, one.src[:size], one.dst[:size], one.sport, one.dport)


cdef object sctp_of(const Flow* flow):
    """Return a C flow's `SctpState`, or None."""
    return SctpState(flow.sctp.state, flow.sctp.vtag_orig, flow.sctp.vtag_reply) if flow.has_sctp else None


cdef object entry_of(const Flow* flow):
    """Convert a C flow to a `FlowEntry`, which lacks sequence adjustment and SYNPROXY."""
    tcp = None
    if flow.has_tcp:
        tcp = TcpState(flow.tcp_state, flow.flags_orig, flow.flags_reply,
                       flow.wscale_orig, flow.wscale_reply)
    return FlowEntry(
        key_of(flow),
        tuple_of(flow, True),
        flow.status,
        flow.timeout if flow.has_timeout else None,
        flow.mark,
        tcp,
        flow.helper[:flow.helper_len].decode("ascii", "replace") if flow.helper_len else None,
        flow.labels[:flow.labels_len] if flow.labels_len else None,
        flow.kernel_id if flow.has_kernel_id else None,
        master=master_of(flow),
        sctp=sctp_of(flow),
    )

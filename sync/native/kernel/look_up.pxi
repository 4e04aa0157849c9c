# One flow, whole, from the kernel: sync.conntrack.sockets.RequestSocket.get.

cdef enum:
    LOOK_UP_BYTES = 4096


cdef bint look_up(int kernel, const Flow* asked, Flow* found) noexcept nogil:
    """False if the kernel has none, or says anything but one entry. It answers inside the sending call,
    with one message: the entry or a refusal (ctnetlink_get_conntrack)."""
    cdef uint8_t room[LOOK_UP_BYTES]
    cdef const uint8_t* at = room
    cdef Message message
    cdef Extras extras
    cdef ssize_t size = put_header(room, put_address(room + 20, asked), CTB_GET, CTB_REQUEST, asked.family)
    if kernel < 0 or send_to_kernel(kernel, room, size, MSG_DONTWAIT) < 0:
        return False
    size = receive_from_kernel(kernel, room, LOOK_UP_BYTES, MSG_DONTWAIT)
    return (
        size > 0 and next_message(&at, room + size, &message) == 1 and message.kind == MSG_CT_NEW
        and parse_entry(&message, found, &extras) == 0
    )

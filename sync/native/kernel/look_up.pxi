# The lookup of one complete flow in the kernel, like `RequestSocket.get`.

cdef enum:
    LOOK_UP_BYTES = 4096


cdef bint look_up(int kernel, const Flow* asked, Flow* found) noexcept nogil:
    """Look a flow up in the kernel and store it in `found`. Return False if that fails.

    The kernel replies inside the sending call, with the entry or an error
    (ctnetlink_get_conntrack).
    """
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

# Python wrappers of the request builders and the delta decoder, for comparison with the reference.

def decode_deltas(bytes payload not None, header_epoch):
    """Decode a payload into tuples, or return the reason for rejecting it as `check_deltas` does.

    Each tuple is (destroy, entry or key, incarnation, epoch, count, contribution, refresh, rich).
    The entry of a rich flow lacks its sequence adjustment.
    """
    cdef NativeDelta d
    cdef uint64_t epoch = 0
    cdef const uint64_t* stated = NULL
    cdef const uint8_t* base = <const uint8_t*><const char*>payload
    cdef uint32_t total = <uint32_t>len(payload)
    cdef uint32_t at = 0
    cdef int code
    if header_epoch is not None:
        epoch = header_epoch
        stated = &epoch
    found = []
    while at < total:
        code = read_delta(base, total, at, stated, &d)
        if code:
            return _DELTA_REASONS[code]
        at = d.end
        found.append((
            bool(d.destroy), key_of(&d.flow) if d.destroy else entry_of(&d.flow), d.incarnation,
            d.epoch, d.count, d.contribution, bool(d.refresh), d.flow.rich,
        ))
    return found


cdef Flow plain_flow(object entry) except *:
    """Convert a `FlowEntry` to a C struct. Raises ValueError if only the reference can build
    it.
    """
    cdef Flow flow
    flow_from(entry, &flow)
    if flow.rich & ~<uint32_t>RICH_HELPER:
        raise ValueError(f"the reference builds what {entry.key} asks for")
    return flow


cdef Flow addressed(object key) except *:
    """Convert a `FlowKey` to a C struct with only the zone and original tuple set."""
    cdef Flow flow
    memset(&flow, 0, sizeof(Flow))
    key_from(key, &flow)
    return flow


cdef bytes message_of(const uint8_t* room, uint32_t length):
    """Copy a built request into a bytes object."""
    assert length, "a message for a family that is none of ours"
    return (<const char*>room)[:length]


def build_create(entry, *, hold_s=None, bint pristine=True):
    """Build the request that creates an entry. The flow must have no sequence adjustment."""
    cdef uint8_t room[MESSAGE_ROOM]
    cdef Flow flow = plain_flow(entry)
    return message_of(room, write_create(room, &flow, hold_s or 0, pristine))


def build_update(entry, *, uint32_t hold_s, bint with_tcp=True):
    """Build the request that the applier sends for an Update."""
    cdef uint8_t room[MESSAGE_ROOM]
    cdef Flow flow = plain_flow(entry)
    return message_of(room, write_update(room, &flow, hold_s, with_tcp))


def build_adopt(key, *, mark=None, timeout_s=None):
    """Build the request for an Adopt, or for a SetTimeout if there is no mark."""
    cdef uint8_t room[MESSAGE_ROOM]
    cdef Flow flow = addressed(key)
    return message_of(room, write_adopt(
        room, &flow, timeout_s is not None, timeout_s or 0, mark is not None, mark or 0
    ))


def build_delete(key):
    """Build the request that deletes exactly this flow."""
    cdef uint8_t room[MESSAGE_ROOM]
    cdef Flow flow = addressed(key)
    return message_of(room, write_delete(room, &flow))


def clear_liberal(key):
    """Build the request that makes a TCP flow strict."""
    cdef uint8_t room[MESSAGE_ROOM]
    cdef Flow flow = addressed(key)
    return message_of(room, write_strict(room, &flow))

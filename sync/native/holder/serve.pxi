# A kernel dump and the registry -> the deltas of a snapshot. This is the work of `SnapshotServer`
# for plain flows, one buffer per call.


def serve_dump(FlowTable table not None, bytes dump not None, uint64_t header_epoch,
               buckets):
    """Encode the flows of a raw dump chunk as snapshot deltas.

    Only flows that the registry knows as this incarnation are included, and only those in
    `buckets` unless that is empty. Return the deltas, their number, and the messages left to the
    reference. Raises MalformedMessageError.
    """
    cdef const uint8_t* at = <const uint8_t*><const char*>dump
    cdef const uint8_t* end = at + len(dump)
    cdef const uint8_t* begin
    cdef uint8_t wanted[256]
    cdef Message message
    cdef list rest = []
    cdef int bucket
    cdef int more
    cdef uint32_t flows = 0
    cdef size_t used = 0
    # No delta is longer than its flow's message, in which one tuple alone takes 52 bytes.
    cdef size_t room = len(dump) + DELTA_BYTES_MAX
    cdef uint8_t* out = <uint8_t*>malloc(room)
    if out == NULL:
        raise MemoryError
    memset(wanted, not buckets, sizeof(wanted))
    for bucket in buckets:
        wanted[bucket & 0xFF] = 1
    try:
        while True:
            begin = at
            more = next_message(&at, end, &message)
            if more <= 0:
                break
            if message.kind != MSG_CT_NEW:
                continue
            if used + DELTA_BYTES_MAX > room:
                rest.append(PyBytes_FromStringAndSize(<char*>begin, at - begin))
                continue
            more = serve_flow(table, &message, header_epoch, wanted, out + used)
            if more < 0:
                rest.append(PyBytes_FromStringAndSize(<char*>begin, at - begin))
            elif more > 0:
                used += more
                flows += 1
        if more < 0:
            raise MalformedMessageError("a netlink message is cut or lies about its length")
        return PyBytes_FromStringAndSize(<char*>out, used), flows, rest
    finally:
        free(out)


cdef int serve_flow(FlowTable table, const Message* message, uint64_t header_epoch,
                    const uint8_t* wanted, uint8_t* out) noexcept nogil:
    """Encode one dumped flow. Return the delta's size, 0 to omit it, or -1 for the reference."""
    cdef Flow flow
    cdef Extras extras
    cdef Stamp stamp
    cdef Slot* slot
    cdef uint64_t h
    cdef size_t size
    if parse_entry(message, &flow, &extras) < 0:
        return -1  # The reference rejects it.
    h = flow_hash(&table.secret, &flow)
    if not wanted[h >> 56]:
        return 0
    slot = table.find(h)
    if slot == NULL:
        return 0
    if flow.rich or slot.status & SLOT_RICH or flow.has_master:  # Children come last.
        return -1
    if flow_contribution(&table.secret, &flow, slot.incarnation, NULL, 0) != slot.contribution:
        return 0
    stamp.epoch = table.epoch_of(slot)
    stamp.incarnation = slot.incarnation
    stamp.count = 0
    size = encode_upsert(out, &flow, &stamp, header_epoch, True)
    return <int>size if size else -1

# A dump received in large pieces, so that a busy interpreter is not asked for its lock a hundred
# entries at a time.

cdef enum:
    # The kernel fills at most 32 kB a receive (netlink_dump in af_netlink.c).
    DUMP_RECEIVE_BYTES = 64 << 10
    NETLINK_DONE = 3


cdef int dump_end(const uint8_t* at, const uint8_t* end, int* code) noexcept nogil:
    """1 if the dump ends in what was received, with its errno; 0 if it goes on; MALFORMED."""
    cdef const uint8_t* begin
    cdef Message message
    cdef int32_t negative
    cdef int more
    while True:
        begin = at
        more = next_message(&at, end, &message)
        if more <= 0:
            return more
        if message.kind == NETLINK_DONE or message.kind == NETLINK_ERROR:
            # struct nlmsgerr begins with the negative errno; so does what follows NLMSG_DONE.
            if message.end - begin < NLMSG_BYTES + 4:
                return MALFORMED
            memcpy(&negative, begin + NLMSG_BYTES, 4)
            code[0] = <int>(0 - <uint32_t>negative)
            return 1


def receive_dump(int fd, uint32_t room):
    """What is ready of a dump, in as many receives as fit `room` bytes (at least 64 kB): the bytes,
    and None while the dump goes on, or else the errno with which it ended. No bytes: nothing is
    ready yet. Raises OSError and MalformedMessageError."""
    assert room >= DUMP_RECEIVE_BYTES, room
    cdef uint8_t* buffer = <uint8_t*>malloc(room)
    cdef uint32_t used = 0
    cdef ssize_t got = 0
    cdef int failed = 0
    cdef int ended = 0
    cdef int code = 0
    if buffer == NULL:
        raise MemoryError
    try:
        with nogil:
            while ended == 0 and room - used >= DUMP_RECEIVE_BYTES:
                got = receive_from_kernel(fd, buffer + used, room - used, MSG_DONTWAIT)
                if got < 0 and errno == EINTR:
                    continue
                if got <= 0:
                    failed = errno if got < 0 and errno != EAGAIN else 0
                    break
                ended = dump_end(buffer + used, buffer + used + got, &code)
                # A message's length is padded to four bytes, and so is all that is received.
                used += <uint32_t>got
                if got & 3:
                    break
        if failed:
            raise OSError(failed, "a dump")
        if ended < 0:
            raise MalformedMessageError("a dump is cut")
        return PyBytes_FromStringAndSize(<char*>buffer, used), code if ended else None
    finally:
        free(buffer)


# A dump of the kernel joined with the registry -> the deltas of a snapshot: what
# sync.snapshots.server.SnapshotServer does for plain flows, one received buffer a call.


def serve_dump(FlowTable table not None, bytes dump not None, uint64_t header_epoch,
               buckets):
    """(deltas, how many, the messages that the reference must read). Of the flows in `dump` those
    that the registry knows as this life, and if `buckets` is not empty only those in them.
    Raises MalformedMessageError."""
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
    # No delta is longer than the message of its flow: a tuple alone has 52 bytes there.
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
    """The bytes of its delta, 0 if it is not to be said, -1 if the reference must look."""
    cdef Flow flow
    cdef Extras extras
    cdef Stamp stamp
    cdef Slot* slot
    cdef uint64_t h
    cdef size_t size
    if parse_entry(message, &flow, &extras) < 0:
        return -1  # The reference refuses it.
    h = flow_hash(&table.secret, &flow)
    if not wanted[h >> 56]:
        return 0
    slot = table.find(h)
    if slot == NULL:
        return 0
    if flow.rich or slot.status & SLOT_RICH:
        return -1
    if flow_contribution(&table.secret, &flow, slot.incarnation, NULL, 0) != slot.contribution:
        return 0
    stamp.epoch = table.epoch_of(slot)
    stamp.incarnation = slot.incarnation
    stamp.count = slot.count
    size = encode_upsert(out, &flow, &stamp, header_epoch, True)
    return <int>size if size else -1


# A dump of a held group -> its liberal TCP flows, and the requests that make strict those whose
# windows the kernel has learnt: what sync.groups.liberal.LiberalFlows does, one received buffer a call.

cdef class StrictMaker:
    """Of one thread, with its FlowTable and a batch of its own."""

    cdef FlowTable table
    cdef uint64_t liberal
    cdef uint64_t others
    cdef readonly Batch batch

    def __cinit__(self, FlowTable table not None, unsigned int liberal, unsigned int others=0):
        """`liberal` is the registry's flag of a flow that is to be asked for again. Flows with
        a flag of `others` are left alone."""
        assert 0 < liberal <= SLOT_FLAG_MASK, liberal
        self.table = table
        self.liberal = liberal
        self.others = others
        self.batch = Batch()

    def judge(self, bytes dump not None, uint32_t at, int group, int wanted):
        """From offset `at` on: (where it stopped, how many were made strict, the messages of at
        most `wanted` flows that are still liberal). It stops at the end, or when the batch is
        full. Raises MalformedMessageError."""
        cdef const uint8_t* base = <const uint8_t*><const char*>dump
        cdef const uint8_t* here = base + at
        cdef const uint8_t* end = base + len(dump)
        cdef Message message
        cdef Extras extras
        cdef NativeDelta d
        cdef Slot* slot
        cdef list still = []
        cdef int more
        cdef uint32_t made = 0
        assert at <= <uint32_t>len(dump) and len(dump) <= 0x7FFFFFFF
        assert 1 <= group < 16, group
        self.batch.begin(dump, 0)
        while not self.batch.is_full():
            d.start = <uint32_t>(here - base)
            more = next_message(&here, end, &message)
            if more == 0:
                break
            if more < 0 or (message.kind == MSG_CT_NEW and parse_entry(&message, &d.flow, &extras) < 0):
                raise MalformedMessageError("a dump is cut, or shows an entry without both tuples")
            d.end = <uint32_t>(message.end - base)
            if message.kind != MSG_CT_NEW or <int>(d.flow.mark >> 28) != group:
                continue
            if not d.flow.has_tcp or not is_family(d.flow.family):
                continue
            slot = self.table.find(flow_hash(&self.table.secret, &d.flow))
            if not (d.flow.flags_orig | d.flow.flags_reply) & TCPF_LIBERAL or (
                slot != NULL and slot.hashed & self.others
            ):
                self.flag(slot, False)
            elif d.flow.flags_orig & d.flow.flags_reply & TCPF_MAXACK:
                self.batch.add(&d, APPLY_STRICT, write_strict(self.batch.next(), &d.flow))
                self.batch.ops += 1
                self.flag(slot, False)
                made += 1
            else:
                self.flag(slot, True)
                if slot != NULL and len(still) < wanted:
                    still.append(dump[d.start:d.end])
        return <uint32_t>(here - base), made, still

    cdef void flag(self, Slot* slot, bint on) noexcept nogil:
        if slot != NULL:
            self.table.flag_slot(slot, self.liberal, on)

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


# A dump of a held group -> requests that adopt its flows, and the deltas that say them: what
# sync.groups.own_pass.OwnPass does with known, plain TCP and UDP flows that no event has named.

cdef enum:
    # Behind the timeouts of the TCP states.
    TIMEOUT_UDP = 16
    TIMEOUT_UDP_STREAM = 17


cdef class Adopter:
    """Of one pass and one thread, with a batch of its own."""

    cdef FlowTable table
    cdef Batch batch
    cdef Said* said
    cdef uint64_t epoch
    cdef uint32_t group, node_id, slow_flags, adopted_flag, liberal_flag, adopted
    cdef uint32_t timeouts_s[18]
    cdef bint refresh

    def __cinit__(self, FlowTable table not None, *, uint32_t group, uint64_t epoch, uint32_t node_id,
                  bint refresh, tcp_timeouts_s, udp_timeouts_s, uint32_t slow_flags, uint32_t adopted,
                  uint32_t liberal):
        """Timeouts by TCP state, and of UDP before and after it is assured. The last three are flags of
        the registry; flows with one of the `slow_flags` are left to the reference."""
        assert 1 <= group < GROUPS and len(tcp_timeouts_s) <= TIMEOUT_UDP
        self.table, self.batch = table, Batch()
        self.group, self.epoch, self.node_id, self.refresh = group, epoch, node_id, refresh
        self.slow_flags, self.adopted_flag, self.liberal_flag = slow_flags, adopted, liberal
        for state, seconds in enumerate(tcp_timeouts_s):
            self.timeouts_s[<int>state] = seconds
        self.timeouts_s[<int>TIMEOUT_UDP], self.timeouts_s[<int>TIMEOUT_UDP_STREAM] = udp_timeouts_s
        self.said = <Said*>calloc(1, sizeof(Said))
        if self.said == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.said)

    def walk(self, bytes dump not None, uint32_t room, apply):
        """`apply` gives a batch to the kernel, and clears it. Says how many entries were dealt with, how
        many of them were adopted, (deltas, count) of at most `room` bytes each, and the messages that
        the reference must read. Raises MalformedMessageError."""
        cdef const uint8_t* base = <const uint8_t*><const char*>dump
        cdef const uint8_t* here = base
        cdef Said* said = self.said
        cdef Message message
        cdef Extras extras
        cdef NativeDelta d
        cdef list rest = []
        cdef uint32_t i
        cdef uint32_t entries = 0
        cdef int more
        assert len(dump) <= 0x7FFFFFFF
        said.used = said.runs_used = self.adopted = 0
        said.room = room
        self.batch.begin(dump, 0)
        while True:
            d.start = <uint32_t>(here - base)
            more = next_message(&here, base + len(dump), &message)
            if more <= 0:
                break
            if message.kind != MSG_CT_NEW:
                continue
            d.end = <uint32_t>(here - base)
            if has_room(said) and parse_entry(&message, &d.flow, &extras) == 0 and self.one(&d):
                entries += 1
            else:
                rest.append(dump[d.start:d.end])
            if self.batch.is_full():
                apply(self.batch)
                assert not self.batch.messages
                self.batch.begin(dump, 0)
        apply(self.batch)
        if more < 0:
            raise MalformedMessageError("a netlink message is cut or lies about its length")
        runs = [
            (PyBytes_FromStringAndSize(<char*>said.out + said.runs[i].start, said.runs[i].size), said.runs[i].deltas)
            for i in range(said.runs_used)
        ]
        return entries, self.adopted, runs, b"".join(rest)

    cdef bint is_plain(self, const Flow* flow, const Slot* slot) noexcept nogil:
        if slot == NULL or slot.status & SLOT_RICH or slot.hashed & self.slow_flags:
            return False
        if flow.rich or flow.labels_len or flow.status & STATUS_SEQ_ADJUST or not is_family(flow.family):
            return False
        if flow.mark >> 28 != self.group or slot.group_tcp >> 4 != self.group:
            return False
        if flow.proto != (PROTO_TCP if flow.has_tcp else PROTO_UDP):
            return False
        if flow.has_tcp and (flow.tcp_state > TCP_CLOSE or (
            flow.tcp_state <= TCP_ESTABLISHED and (slot.group_tcp & 15) in (TCP_TIME_WAIT, TCP_CLOSE)
        )):
            return False
        return flow_contribution(&self.table.secret, flow, slot.incarnation, NULL, 0) == slot.contribution

    cdef bint one(self, NativeDelta* d) noexcept:
        """False, with nothing changed, if it is for the reference."""
        cdef Flow* flow = &d.flow
        cdef uint64_t h = flow_hash(&self.table.secret, flow)
        cdef Slot* slot = self.table.find(h)
        cdef uint32_t other = (flow.mark >> 22 & 0x3F) ^ self.node_id
        cdef uint32_t kind = TIMEOUT_UDP_STREAM if flow.status & STATUS_ASSURED else TIMEOUT_UDP
        cdef bint adopts
        if not self.is_plain(flow, slot):
            return False
        adopts = other or (self.table.epoch_of(slot) & 0xFF) != self.node_id
        flow.mark ^= other << 22 | other << 16  # hafw.flow.with_owner
        if not self.say(flow, h, slot):
            return False
        self.table.flag_slot(slot, FLAG_UNPASSED, False)
        if flow.has_tcp:
            kind = flow.tcp_state
            if (flow.flags_orig | flow.flags_reply) & TCPF_LIBERAL:
                self.table.flag_slot(slot, self.liberal_flag, True)
        if adopts:
            self.batch.add(d, APPLY_ADOPT, write_adopt(self.batch.next(), flow, True, self.timeouts_s[kind], True, flow.mark))
            self.batch.ops += 1
            self.table.flag_slot(slot, self.adopted_flag, True)
            self.adopted += 1
        return True

    cdef bint say(self, const Flow* flow, uint64_t h, Slot* slot) noexcept:
        """Publisher.publish. A slot that is put again stays where it is."""
        cdef bint current = self.table.epoch_of(slot) == self.epoch
        cdef Stamp stamp
        cdef Value value
        cdef size_t size
        if current and not self.refresh and is_as_said(flow, slot):
            return True
        stamp.epoch = self.epoch
        stamp.incarnation = slot.incarnation
        stamp.count = slot.count if current else 0
        value_of(flow, &stamp, &value)
        value.contribution = slot.contribution
        size = encode_upsert(self.said.out + self.said.used, flow, &stamp, self.epoch, self.refresh and current)
        if not size or self.table.put_value(h, &value) < 0:
            return False
        said_more(self.said, self.epoch, <uint32_t>size, SAID_UPDATE)
        return True

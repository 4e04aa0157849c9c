# A dump of a held group -> the requests that make its liberal TCP flows strict once the kernel
# knows their windows. This is the work of `LiberalFlows`, one buffer per call.

cdef class StrictMaker:
    """Finds liberal TCP flows with known windows in a dump, and builds requests to make them
    strict.
    """

    cdef FlowTable table
    cdef uint64_t liberal
    cdef uint64_t others
    cdef readonly Batch batch
    cdef readonly list to_confirm

    def __cinit__(self, FlowTable table not None, unsigned int liberal, unsigned int others=0):
        """`liberal` is the registry flag of flows that must be polled again. Flows with a flag in
        `others` are skipped.
        """
        assert 0 < liberal <= SLOT_FLAG_MASK, liberal
        self.table = table
        self.liberal = liberal
        self.others = others
        self.batch = Batch()
        self.to_confirm = []

    @property
    def rechecked(self):
        """The number of flows that the last call of `judge` has rechecked."""
        return len(self.to_confirm)

    def judge(self, bytes dump not None, uint32_t at, int group, int wanted, bint closing_too=True):
        """Queue requests to recheck the windows of a raw dump's flows, or to make them strict.

        It starts at offset `at`, and stops at the end or when the batch is full. Return that
        offset, the number made strict, and the messages of up to `wanted` flows that remain
        liberal. `to_confirm` has the messages of the flows to recheck. Raises MalformedMessageError.
        """
        cdef const uint8_t* base = <const uint8_t*><const char*>dump
        cdef const uint8_t* here = base + at
        cdef const uint8_t* end = base + len(dump)
        cdef Message message
        cdef Extras extras
        cdef NativeDelta d
        cdef Slot* slot
        cdef list still = []
        cdef int more
        cdef bint is_learnt
        cdef bint lacks_scale
        cdef uint32_t made = 0
        assert at <= <uint32_t>len(dump) and len(dump) <= 0x7FFFFFFF
        assert 1 <= group < 16, group
        self.batch.begin(dump, 0)
        self.to_confirm = []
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
            is_learnt = d.flow.flags_orig & d.flow.flags_reply & TCPF_MAXACK
            if d.flow.tcp_state > TCP_ESTABLISHED and not closing_too:
                is_learnt = False
            # See `sync.conntrack.requests.tcp_lacks_scale`.
            lacks_scale = d.flow.flags_orig & d.flow.flags_reply & TCPF_SACK
            if (d.flow.flags_orig | d.flow.flags_reply) & TCPF_SCALE:
                lacks_scale = False
            if not is_liberal(&d.flow) or lacks_scale or (slot != NULL and slot.hashed & self.others):
                self.flag(slot, False)
            elif is_learnt and (d.flow.flags_orig & TCPF_RECHECK or d.flow.tcp_state > TCP_ESTABLISHED):
                self.batch.add(&d, APPLY_STRICT, write_strict(self.batch.next(), &d.flow))
                self.batch.ops += 1
                self.flag(slot, False)
                made += 1
            else:
                if is_learnt:  # Its errors are handled like those of the other request.
                    self.batch.add(&d, APPLY_STRICT, write_recheck(self.batch.next(), &d.flow))
                    self.batch.ops += 1
                    self.to_confirm.append(dump[d.start:d.end])
                self.flag(slot, True)
                if slot != NULL and len(still) < wanted:
                    still.append(dump[d.start:d.end])
        return <uint32_t>(here - base), made, still

    cdef void flag(self, Slot* slot, bint on) noexcept nogil:
        """Set or clear the liberal flag of a flow, if the registry has it."""
        if slot != NULL:
            self.table.flag_slot(slot, self.liberal, on)

# A dump of a held group -> the requests that adopt its flows, and the deltas that publish them.
# This is the work of a pass for known, plain TCP and UDP flows that have had no event meanwhile,
# and for postponed flows.

cdef enum:
    # The indexes that follow the timeouts of the TCP states.
    TIMEOUT_UDP = 16
    TIMEOUT_UDP_STREAM = 17


cdef class Adopter:
    """Adopts and publishes the ordinary flows of one pass natively. Not thread-safe."""

    cdef FlowTable table
    cdef Batch batch
    cdef Said* said
    cdef uint64_t epoch
    cdef uint32_t group, node_id, slow_flags, adopted_flag, liberal_flag, adopted
    cdef uint32_t timeouts_s[18]
    cdef bint refresh
    cdef Incarnations random
    cdef set dead
    cdef int postpone_level

    def __cinit__(self, FlowTable table not None, *, uint32_t group, uint64_t epoch, uint32_t node_id,
                  bint refresh, tcp_timeouts_s, udp_timeouts_s, uint32_t slow_flags, uint32_t adopted,
                  uint32_t liberal, Incarnations random=None):
        """The timeouts are by TCP state, and for UDP before and after ASSURED. `slow_flags`,
        `adopted` and `liberal` are registry flags. Flows with one of the `slow_flags` are left to
        the reference. Only `handle_unknown` needs `random`.
        """
        assert 1 <= group < GROUPS and len(tcp_timeouts_s) <= TIMEOUT_UDP
        self.table, self.batch = table, Batch()
        self.random = random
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

    def handle_unknown(self, int postpone_level, set dead not None):
        """From now on, publish or skip this node's flows that are not in the registry.

        `dead` has the hashes of the flows that have ended during the pass.
        """
        assert self.random is not None
        self.postpone_level = postpone_level
        self.dead = dead

    @property
    def firsts(self):
        """The number of flows that the last `walk` has published for the first time."""
        return self.said.counts[SAID_FIRST]

    def walk(self, bytes dump not None, uint32_t room, apply):
        """Adopt and encode the ordinary entries of a raw dump chunk.

        `apply` must send a batch to the kernel and clear it. Return the number of known entries
        handled, the number adopted, a list of (deltas, count) of at most `room` bytes each, and the
        messages left to the reference. Raises MalformedMessageError.
        """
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
        cdef bint is_parsed
        assert len(dump) <= 0x7FFFFFFF
        said.used = said.runs_used = self.adopted = 0
        said.counts[SAID_FIRST] = 0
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
            is_parsed = has_room(said) and parse_entry(&message, &d.flow, &extras) == 0
            if is_parsed and self.one(&d):
                entries += 1
            elif not (is_parsed and self.dead is not None and self.unknown(&d.flow)):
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

    cdef bint is_plain(self, const Flow* flow, uint64_t h, const Slot* slot) noexcept nogil:
        """Return True if this is a known, ordinary TCP or UDP flow of the group."""
        if slot == NULL or slot.status & SLOT_RICH or slot.hashed & self.slow_flags:
            return False
        if flow.rich or flow.status & (STATUS_SEQ_ADJUST | STATUS_EXPECTED) or not is_family(flow.family):
            return False
        if flow.mark >> 28 != self.group or slot.group_tcp >> 4 != self.group:
            return False
        if flow.proto != (PROTO_TCP if flow.has_tcp else PROTO_UDP):
            return False
        return flow.tcp_state <= TCP_CLOSE and not is_another_life(self.table, h, slot, flow)

    cdef bint one(self, NativeDelta* d) noexcept:
        """Adopt and publish one entry. Return False, with nothing changed, if it needs the
        reference.
        """
        cdef Flow* flow = &d.flow
        cdef uint64_t h = flow_hash(&self.table.secret, flow)
        cdef Slot* slot = self.table.find(h)
        cdef uint32_t other = (flow.mark >> 22 & 0x3F) ^ self.node_id
        cdef uint32_t kind = TIMEOUT_UDP_STREAM if flow.status & STATUS_ASSURED else TIMEOUT_UDP
        cdef uint8_t flags = flow.flags_orig | flow.flags_reply
        cdef bint is_rechecked = flow.flags_orig & ~flow.flags_reply & TCPF_RECHECK
        cdef bint adopts
        if not self.is_plain(flow, h, slot) or not with_known(self.table, h, slot, flow):
            return False
        adopts = other or (self.table.epoch_of(slot) & 0xFF) != self.node_id
        flow.mark ^= other << 22 | other << 16  # hafw.base.flow.with_owner
        if not self.say(flow, h, slot):
            return False
        self.table.flag_slot(slot, FLAG_UNPASSED, False)
        if flow.has_tcp:
            kind = flow.tcp_state
            if is_liberal(flow):
                self.table.flag_slot(slot, self.liberal_flag, True)
        if adopts:
            self.batch.add(d, APPLY_ADOPT, write_adopt(self.batch.next(), flow, True, self.timeouts_s[kind], True, flow.mark))
            if flow.has_tcp and flags & TCPF_LIBERAL and flags & TCPF_MAXACK and not is_rechecked:
                # See `_may_be_outdated` of the pass. A failure counts as a failed adoption.
                self.batch.add(d, APPLY_ADOPT, write_loosen(self.batch.next(), flow))
            self.batch.ops += 1
            self.table.flag_slot(slot, self.adopted_flag, True)
            self.adopted += 1
        return True

    cdef bint unknown(self, Flow* flow) except -1:
        """Publish or skip an entry that is not in the registry. Return False for the reference."""
        cdef uint64_t h = flow_hash(&self.table.secret, flow)
        if self.table.find(h) != NULL or flow.mark >> 22 != self.group << 6 | self.node_id:
            return False
        if not may_postpone(flow) or not is_family(flow.family):
            return False
        if not is_publishable(flow) or can_wait(flow, self.postpone_level) or h in self.dead:
            return True
        if flow.rich or flow.status & STATUS_SEQ_ADJUST:
            return False
        if is_stateless(flow) or (flow.has_tcp and is_liberal(flow)):
            return False
        with_known(self.table, h, NULL, flow)
        return say_first(self.table, self.random, self.said, h, flow, self.epoch) == DONE

    cdef bint say(self, const Flow* flow, uint64_t h, Slot* slot) noexcept:
        """Encode the flow's delta if the peers need one, and update its record. Return False on
        failure.

        The slot does not move.
        """
        cdef bint current = self.table.epoch_of(slot) == self.epoch
        cdef Stamp stamp
        cdef Value value
        cdef size_t size
        if current and not self.refresh and is_as_said(flow, slot):
            return True
        stamp.epoch = self.epoch
        stamp.incarnation = slot.incarnation
        stamp.count = 0
        value_of(flow, &stamp, &value)
        value.contribution = slot.contribution
        size = encode_upsert(self.said.out + self.said.used, flow, &stamp, self.epoch, self.refresh and current)
        if not size or self.table.put_value(h, &value, flow) < 0:
            return False
        said_more(self.said, self.epoch, <uint32_t>size, SAID_UPDATE)
        return True

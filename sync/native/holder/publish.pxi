# One conntrack event -> the registry and deltas, as `Publisher.on_event` does for plain flows. Any
# other event returns SLOW before anything has changed.

cdef enum:
    DONE = 0
    SLOW = 1
    HEARD = 2

cdef enum:
    SAID_FIRST = 0
    SAID_UPDATE = 1
    SAID_DESTROY = 2
    RUNS_MAX = 512
    DEATHS_MAX = 512
    OUT_BYTES = 128 * 1024

cdef struct Run:
    # Whole deltas of one epoch that fit one datagram.
    uint64_t epoch
    uint32_t start
    uint32_t size
    uint32_t deltas
    uint32_t firsts

cdef struct Death:
    uint64_t flow
    uint32_t group

cdef struct Holding:
    # The groups that this node holds, and the flags of the flows to leave to the reference.
    uint64_t epochs[16]
    uint8_t held[16]
    uint8_t passing[16]
    uint8_t labelled  # Look each new flow up, because its event may omit labels.
    uint8_t postpone_level
    uint32_t slow_flags
    uint32_t passed_by
    uint32_t unpassed
    uint32_t own_port
    int kernel  # A request socket, for lookups.

cdef struct Said:
    # The encoded deltas that wait to be sent, and their counters.
    uint32_t runs_used
    uint32_t deaths_used
    uint32_t used
    uint32_t room
    uint64_t counts[3]
    uint64_t echoes  # All events that hafw-syncd caused itself, seen if there is no filter.
    uint64_t lookups
    bint is_urgent  # A delta describes a flow that is not closing. The pump resets this.
    Run runs[512]
    Death deaths[512]
    Postponed postponed
    uint8_t out[131072]


cdef class Incarnations:
    """A fast, non-cryptographic random source for flow incarnations: splitmix64 (Steele et al.
    2014).
    """

    cdef uint64_t state

    def __init__(self, uint64_t seed):
        self.state = seed

    cdef inline uint64_t next(self) noexcept nogil:
        self.state += <uint64_t>0x9E3779B97F4A7C15
        cdef uint64_t z = self.state
        z = (z ^ (z >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
        z = (z ^ (z >> 27)) * <uint64_t>0x94D049BB133111EB
        return z ^ (z >> 31)

    def getrandbits(self, int bits):
        """Return a random integer of up to 64 bits, like `random.Random.getrandbits`."""
        assert 1 <= bits <= 64, bits
        return self.next() >> (64 - bits)


cdef inline uint8_t* said_room(Said* said) noexcept nogil:
    """Return where the next delta can be written in the output buffer, or NULL if it is full."""
    if said.used + DELTA_BYTES_MAX > OUT_BYTES or said.runs_used == RUNS_MAX:
        return NULL
    return said.out + said.used


cdef void said_more(Said* said, uint64_t epoch, uint32_t size, int what) noexcept nogil:
    """Account for a delta just written to the output buffer, extending the last run if it fits."""
    cdef Run* run = NULL
    if said.runs_used:
        run = &said.runs[said.runs_used - 1]
        if run.epoch != epoch or run.size + size > said.room:
            run = NULL
    if run == NULL:
        run = &said.runs[said.runs_used]
        said.runs_used += 1
        run.epoch = epoch
        run.start = said.used
        run.size = run.deltas = run.firsts = 0
    run.size += size
    run.deltas += 1
    run.firsts += what == SAID_FIRST
    said.used += size
    said.counts[what] += 1


cdef inline bint has_room(const Said* said) noexcept nogil:
    """Return True if the output buffer can take any one event: two deltas, two runs, a death
    and a note.
    """
    return (
        said.used + 2 * DELTA_BYTES_MAX <= OUT_BYTES
        and said.runs_used + 2 <= RUNS_MAX
        and said.deaths_used < DEATHS_MAX
        and said.postponed.notes_used < CONNECTION_NOTES_MAX
    )


cdef inline bint is_publishable(const Flow* flow) noexcept nogil:
    """Return True if the flow should be replicated yet. TCP and SCTP must first be ASSURED."""
    return flow.status & STATUS_ASSURED or flow.proto not in (PROTO_TCP, PROTO_SCTP)


cdef inline bint is_as_said(const Flow* flow, const Slot* slot) noexcept nogil:
    """Return True if the flow's status, TCP state and user mark equal those last published."""
    return (
        status_bits(flow.status) == slot.status & 7
        and (not flow.has_tcp or flow.tcp_state == slot.group_tcp & 15)
        and <uint16_t>flow.mark == slot.user_mark
    )


cdef inline bint is_stateless(const Flow* flow) noexcept nogil:
    """Return True if a TCP or SCTP flow lacks its protocol state."""
    return (flow.proto == PROTO_TCP and not flow.has_tcp) or (flow.proto == PROTO_SCTP and not flow.has_sctp)


cdef inline bint with_known(FlowTable table, uint64_t h, const Slot* slot, Flow* flow) noexcept nogil:
    """Fill in what an event omits from the flow's annex. Return True if the annex is unchanged."""
    if not has_labels(flow):
        flow.labels_len = 0
    return table.complete(h, flow) if slot != NULL and slot.status & SLOT_ANNEX else not annex_parts(flow)


cdef bint is_another_life(FlowTable table, uint64_t h, const Slot* slot, const Flow* flow) noexcept nogil:
    """Return True if the flow is a new connection on the slot's tuple, as
    `publisher.is_reborn`.
    """
    cdef Flow known
    if flow_contribution(&table.secret, flow, slot.incarnation, NULL, 0) != slot.contribution:
        return True
    if flow.has_tcp:
        return flow.tcp_state <= TCP_ESTABLISHED and (slot.group_tcp & 15) in (TCP_TIME_WAIT, TCP_CLOSE)
    if not flow.has_sctp:
        return False
    memset(&known, 0, sizeof(Flow))
    with_known(table, h, slot, &known)
    return known.has_sctp and (
        known.sctp.vtag_orig != flow.sctp.vtag_orig or known.sctp.vtag_reply != flow.sctp.vtag_reply
    )


cdef bint made_whole(FlowTable table, const Holding* holding, uint64_t h, Flow* flow) noexcept nogil:
    """Replace `flow` with the kernel's complete entry. Return False if it needs the reference."""
    cdef uint32_t group = flow.mark >> 28
    return (
        look_up(holding.kernel, flow, flow) and flow_hash(&table.secret, flow) == h and flow.mark >> 28 == group
        and is_publishable(flow) and not (flow.rich or flow.status & STATUS_SEQ_ADJUST or is_stateless(flow))
    )


cdef void say_destroy(FlowTable table, Said* said, uint64_t h, Slot* slot, const Flow* flow,
                      uint64_t epoch) noexcept nogil:
    """Encode the Destroy delta of a flow, and remove the flow from the registry."""
    cdef Stamp stamp
    cdef size_t size
    stamp.epoch = epoch
    stamp.incarnation = slot.incarnation
    stamp.count = 0
    size = encode_destroy(said.out + said.used, flow, &stamp, epoch, slot.contribution)
    table.remove_slot(h, slot)
    said_more(said, epoch, <uint32_t>size, SAID_DESTROY)


cdef int say_first(FlowTable table, Incarnations random, Said* said, uint64_t h, const Flow* flow,
                   uint64_t epoch) noexcept nogil:
    """Register a new flow and encode its first delta. Return DONE or PUT_NO_MEMORY."""
    cdef Stamp stamp
    cdef Value value
    cdef size_t size
    stamp.epoch = epoch
    stamp.incarnation = <uint32_t>(random.next() >> 32)
    stamp.count = 0
    value_of(flow, &stamp, &value)
    value.contribution = flow_contribution(&table.secret, flow, stamp.incarnation, NULL, 0)
    if table.put_value(h, &value, flow) < 0:
        return PUT_NO_MEMORY
    size = encode_upsert(said.out + said.used, flow, &stamp, epoch, False)
    said_more(said, epoch, <uint32_t>size, SAID_FIRST)
    said.is_urgent = True
    return DONE


cdef void value_of(const Flow* flow, const Stamp* stamp, Value* value) noexcept nogil:
    """Fill in the table record of a plain flow, except for its contribution."""
    value.epoch = stamp.epoch
    value.incarnation = stamp.incarnation
    value.user_mark = <uint16_t>flow.mark
    value.group = <uint8_t>(flow.mark >> 28)
    value.tcp_state = flow.tcp_state if flow.has_tcp else TCP_STATE_NONE
    value.status = status_bits(flow.status)


cdef struct Heard:
    # One event, parsed ahead of its processing.
    Flow flow
    uint64_t hashed
    uint8_t verdict
    uint8_t kind
    uint8_t by_hand  # A netlink request caused the event.


cdef void hear_event(FlowTable table, const Holding* holding, const Message* message,
                     Heard* heard) noexcept nogil:
    """Parse and hash an event ahead of its processing, and prefetch its registry slot."""
    cdef Extras extras
    heard.kind = <uint8_t>event_kind(message)
    heard.verdict = SLOW
    if heard.kind == 0:
        return
    if message.pid == holding.own_port and message.pid:
        heard.verdict = DONE  # hafw-syncd caused it.
    elif parse_entry(message, &heard.flow, &extras) == 0:  # Else the reference rejects it.
        heard.verdict = HEARD
        heard.by_hand = message.pid != 0
        heard.hashed = flow_hash(&table.secret, &heard.flow)
        table.fetch(heard.hashed)


cdef int publish_event(FlowTable table, Incarnations random, const Holding* holding, Said* said,
                       const Heard* heard) noexcept nogil:
    """Publish one parsed event. Return DONE, SLOW if it needs the reference, or PUT_NO_MEMORY.

    The caller must have checked `has_room`.
    """
    cdef const Flow* flow = &heard.flow
    cdef int kind = heard.kind
    cdef uint64_t h = heard.hashed
    cdef int group
    cdef int done
    cdef Slot* slot
    if heard.verdict != HEARD:
        said.echoes += heard.verdict == DONE
        return heard.verdict
    group = flow.mark >> 28
    slot = table.find(h)
    if not holding.held[group]:
        # The reference must see a replica that disappears or loses its mark, and any entry of a
        # group that the registry does not know. The node's own flows have no group.
        if slot == NULL:
            return SLOW if group else DONE
        if slot.group_tcp >> 4 != group and not holding.held[slot.group_tcp >> 4]:
            return SLOW
        return SLOW if kind == EVENT_DESTROY or slot.hashed & holding.slow_flags else DONE
    if kind == EVENT_DESTROY and heard.by_hand and slot != NULL:
        return SLOW  # A deliberate deletion, or a flush of the table.
    if flow.tcp_state > TCP_ESTABLISHED and flow.has_tcp and kind == EVENT_UPDATE and is_liberal(flow):
        return SLOW  # The close may be forged, and must be verified.
    if slot == NULL and holding.postpone_level and is_publishable(flow):
        if not may_postpone(flow):
            return SLOW
        if postpone_event(&said.postponed, holding.postpone_level, h, flow, kind):
            return DONE
    if flow.rich or (slot != NULL and (
        slot.status & SLOT_RICH or slot.hashed & holding.slow_flags
        or slot.group_tcp >> 4 != group
    )):
        return SLOW
    done = publish_flow(table, random, holding, said, h, slot, flow, kind)
    if done == DONE and holding.passing[group]:
        slot = table.find(h)
        if slot != NULL:
            table.flag_slot(slot, holding.passed_by, True)
            table.flag_slot(slot, holding.unpassed, False)
        if kind == EVENT_DESTROY and is_publishable(flow):
            said.deaths[said.deaths_used].flow = h
            said.deaths[said.deaths_used].group = group
            said.deaths_used += 1
    return done


cdef int publish_flow(FlowTable table, Incarnations random, const Holding* holding, Said* said,
                      uint64_t h, Slot* slot, const Flow* event, int kind) noexcept nogil:
    """Encode the deltas for one event of a plain, held flow. Return DONE, SLOW or
    PUT_NO_MEMORY.
    """
    cdef uint64_t epoch = holding.epochs[event.mark >> 28]
    cdef bint begins = kind != EVENT_DESTROY and is_publishable(event)
    cdef Flow flow = event[0]
    if kind == EVENT_UPDATE and slot != NULL:
        return say_update(table, holding, said, h, slot, &flow, False)
    if begins and flow.status & STATUS_SEQ_ADJUST:
        return SLOW
    if begins and (holding.labelled or is_stateless(&flow) or (flow.status & STATUS_EXPECTED and not flow.has_master)):
        if not made_whole(table, holding, h, &flow):
            return SLOW
        said.lookups += 1
    if slot != NULL:  # Also for a NEW event, which means that the earlier flow is gone.
        say_destroy(table, said, h, slot, &flow, epoch)
    with_known(table, h, NULL, &flow)
    return say_first(table, random, said, h, &flow, epoch) if begins else DONE


cdef int say_update(FlowTable table, const Holding* holding, Said* said, uint64_t h, Slot* slot, Flow* flow,
                    bint looked_up) noexcept nogil:
    """Encode the delta for a known flow if it has changed. Return DONE, SLOW or PUT_NO_MEMORY."""
    cdef uint64_t epoch = holding.epochs[flow.mark >> 28]
    cdef bint current = table.epoch_of(slot) == epoch
    cdef bint stateless = is_stateless(flow)
    cdef Value value
    cdef Stamp stamp
    cdef size_t size
    if flow.status & STATUS_SEQ_ADJUST or is_another_life(table, h, slot, flow):
        return SLOW
    said.lookups += looked_up
    if with_known(table, h, slot, flow) and current and is_as_said(flow, slot):
        if not (stateless and flow.proto == PROTO_SCTP):  # SCTP is looked up for its tags.
            return DONE
    if stateless:
        return say_update(table, holding, said, h, slot, flow, True) if made_whole(table, holding, h, flow) else SLOW
    stamp.epoch = epoch
    stamp.incarnation = slot.incarnation
    stamp.count = 0
    value_of(flow, &stamp, &value)
    value.contribution = slot.contribution
    if table.put_value(h, &value, flow) < 0:
        return PUT_NO_MEMORY
    size = encode_upsert(said.out + said.used, flow, &stamp, epoch, False)
    said_more(said, epoch, <uint32_t>size, SAID_UPDATE)
    if not (flow.has_tcp and TCP_ESTABLISHED < flow.tcp_state <= TCP_CLOSE):
        said.is_urgent = True
    return DONE

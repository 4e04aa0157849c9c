# The registry's table: 1024 segments of slots, their epochs, and counts and digests by group.

cdef enum:
    GROUPS = 16
    BUCKETS = 256
    EPOCHS_MAX = 65535
    PUT_NO_MEMORY = -1
    PUT_NO_EPOCH = -2

cdef struct Value:
    # `sync.flows.registry.Record` without the rich attributes.
    uint64_t contribution
    uint64_t epoch
    uint32_t incarnation
    uint16_t user_mark
    uint8_t group
    uint8_t tcp_state
    uint8_t status

cdef struct GroupCounts:
    uint64_t sums[256]
    uint32_t counts[256]
    uint32_t flags[10]
    uint32_t flows

cdef struct EpochUse:
    uint64_t epoch
    uint32_t slots


cdef inline uint8_t status_bits(uint32_t status) noexcept nogil:
    """Return the published bits of a conntrack status, packed as a slot stores them."""
    return <uint8_t>((status >> 1 & 3) | (status >> 4 & 4))


cdef class FlowTable:
    """The native registry's hash table, with a 26-byte record for each flow. Not thread-safe."""

    cdef HashSecret secret
    cdef Segment segments[1024]
    cdef GroupCounts* groups[16]
    cdef EpochUse* epochs
    cdef uint32_t epochs_room
    cdef uint32_t epochs_used
    cdef uint32_t epoch_last
    cdef uint64_t flows
    cdef int64_t allocated
    cdef dict annexes  # Flow hash -> `annex_of`, of the slots that have SLOT_ANNEX.
    cdef bytes newest_annex  # Most labelled flows can share one annex object.

    def __cinit__(self, bytes secret):
        self.secret = secret_from(secret)
        self.annexes = {}
        self.allocated = sizeof(self.segments) + sizeof(self.groups)
        if self.epoch_index(0) < 0:
            raise MemoryError
        self.epochs[0].slots = 1  # Epoch 0 always keeps its index.

    def __dealloc__(self):
        cdef int i
        for i in range(SEGMENTS):
            free(self.segments[i].slots)
        for i in range(GROUPS):
            free(self.groups[i])
        free(self.epochs)

    # -- internals, without the GIL

    cdef inline Segment* segment_of(self, uint64_t h) noexcept nogil:
        return &self.segments[h >> HASH_LOW_BITS]

    cdef inline Slot* find(self, uint64_t h) noexcept nogil:
        """Return the slot of a flow hash, or NULL. It is valid until the next put or removal."""
        return segment_find(self.segment_of(h), h & ((<uint64_t>1 << HASH_LOW_BITS) - 1))

    cdef inline void fetch(self, uint64_t h) noexcept nogil:
        """Prefetch the memory that `find` will read for this hash."""
        segment_fetch(self.segment_of(h), h << SLOT_FLAGS)

    cdef GroupCounts* group_counts(self, unsigned int group) noexcept nogil:
        """Return a group's counters, allocating them if needed, or NULL without memory."""
        if self.groups[group] == NULL:
            self.groups[group] = <GroupCounts*>calloc(1, sizeof(GroupCounts))
            if self.groups[group] != NULL:
                self.allocated += sizeof(GroupCounts)
        return self.groups[group]

    cdef int epoch_index(self, uint64_t epoch) noexcept nogil:
        """Return the 16-bit index of an epoch, allocating one if needed, or a negative
        PUT_NO_*.
        """
        cdef uint32_t i
        cdef uint32_t unused
        cdef uint32_t room
        cdef EpochUse* larger
        if self.epoch_last < self.epochs_used and self.epochs[self.epoch_last].epoch == epoch:
            return <int>self.epoch_last
        unused = self.epochs_used
        for i in range(self.epochs_used):
            if self.epochs[i].epoch == epoch:
                self.epoch_last = i
                return <int>i
            if self.epochs[i].slots == 0:
                unused = i
        if unused == self.epochs_room:
            if unused == EPOCHS_MAX:
                return PUT_NO_EPOCH
            room = min(max(16, 2 * unused), <uint32_t>EPOCHS_MAX)
            larger = <EpochUse*>realloc(self.epochs, room * sizeof(EpochUse))
            if larger == NULL:
                return PUT_NO_MEMORY
            self.allocated += (room - self.epochs_room) * sizeof(EpochUse)
            self.epochs = larger
            self.epochs_room = room
        if unused == self.epochs_used:
            self.epochs_used += 1
        self.epochs[unused].epoch = epoch
        self.epochs[unused].slots = 0
        self.epoch_last = unused
        return <int>unused

    cdef inline uint64_t epoch_of(self, const Slot* slot) noexcept nogil:
        """Return the epoch that a slot's index stands for."""
        return self.epochs[slot.epoch].epoch

    cdef inline void count_in(self, const Slot* slot, uint64_t h, int sign) noexcept nogil:
        """Add a slot to (1), or subtract it from (-1), the digest, counts and epoch usage."""
        cdef GroupCounts* group = self.groups[slot.group_tcp >> 4]
        cdef uint64_t flags = slot.hashed & SLOT_FLAG_MASK
        cdef int i
        group.sums[h >> 56] += slot.contribution if sign > 0 else -slot.contribution
        group.counts[h >> 56] += sign
        group.flows += sign
        self.flows += sign
        self.epochs[slot.epoch].slots += sign
        if flags:
            for i in range(SLOT_FLAGS):
                if flags >> i & 1:
                    group.flags[i] += sign

    cdef bint keep_annex(self, uint64_t h, const Flow* flow) noexcept with gil:
        """Store a flow's annex. Return False without memory."""
        annex = annex_of(flow)
        if annex != self.newest_annex:
            self.newest_annex = annex
        self.annexes[h] = self.newest_annex
        return True

    cdef void drop_annex(self, uint64_t h) noexcept with gil:
        del self.annexes[h]

    cdef bint complete(self, uint64_t h, Flow* flow) noexcept with gil:
        """Fill in `flow` from its stored annex. Return True if its annex attributes are
        unchanged.
        """
        cdef bytes annex = self.annexes[h]
        complete_by(flow, annex)
        return annex_of(flow) == annex

    cdef int put_value(self, uint64_t h, const Value* value, const Flow* flow) noexcept nogil:
        """Store a flow's record and annex. Return 0, or PUT_NO_* with nothing changed.

        The flags are kept within one group. A missing TCP state keeps the known one within one
        incarnation.
        """
        cdef uint8_t tcp_state
        cdef int epoch = self.epoch_index(value.epoch)
        cdef Slot* slot = self.find(h)
        cdef Slot item
        if epoch < 0:
            return epoch
        if self.group_counts(value.group) == NULL:
            return PUT_NO_MEMORY
        item.hashed = h << SLOT_FLAGS
        tcp_state = value.tcp_state
        if slot != NULL:
            if slot.group_tcp >> 4 == value.group:
                item.hashed |= slot.hashed & SLOT_FLAG_MASK
            if tcp_state == TCP_STATE_NONE and slot.incarnation == value.incarnation:
                tcp_state = slot.group_tcp & 15
        item.contribution = value.contribution
        item.incarnation = value.incarnation
        item.epoch = <uint16_t>epoch
        item.user_mark = value.user_mark
        item.group_tcp = <uint8_t>(value.group << 4 | tcp_state)
        item.status = value.status
        if annex_parts(flow):
            item.status |= SLOT_ANNEX
            if not self.keep_annex(h, flow):
                return PUT_NO_MEMORY
        elif slot != NULL and slot.status & SLOT_ANNEX:
            self.drop_annex(h)
        if slot != NULL:
            self.count_in(slot, h, -1)
            slot[0] = item
        elif segment_add(self.segment_of(h), &item, &self.allocated) == NULL:
            return PUT_NO_MEMORY
        self.count_in(&item, h, 1)
        return 0

    cdef void remove_slot(self, uint64_t h, Slot* slot) noexcept nogil:
        """Remove a flow's slot and annex, and subtract it from the counts."""
        if slot.status & SLOT_ANNEX:
            self.drop_annex(h)
        self.count_in(slot, h, -1)
        segment_remove(self.segment_of(h), slot, &self.allocated)

    cdef void flag_slot(self, Slot* slot, uint64_t flags, bint on) noexcept nogil:
        """Set or clear `flags` on one slot, and update the group's flag counts."""
        cdef GroupCounts* group = self.groups[slot.group_tcp >> 4]
        cdef uint64_t changed = flags & (~slot.hashed if on else slot.hashed)
        cdef int i
        slot.hashed ^= changed
        for i in range(SLOT_FLAGS):
            if changed >> i & 1:
                group.flags[i] += 1 if on else -1

    # -- for Python

    def hash(self, key):
        """Return the flow hash of a `FlowKey`."""
        cdef Flow flow
        key_from(key, &flow)
        return flow_hash(&self.secret, &flow)

    def contribution(self, entry, uint32_t incarnation):
        """Return what this incarnation of the flow adds to the sum of its digest bucket."""
        cdef Flow flow
        cdef bytes helper = b"" if entry.helper is None else entry.helper.encode("ascii", "replace")
        assert len(helper) <= 16, helper
        flow_from(entry, &flow)
        return flow_contribution(&self.secret, &flow, incarnation,
                                 <const uint8_t*><const char*>helper, len(helper))

    def __len__(self):
        return self.flows

    def __contains__(self, key):
        return self.find(self.hash_of(key)) != NULL

    cdef uint64_t hash_of(self, object key) except? 0:
        """Return the flow hash of a `FlowKey`, or the argument itself if it is already a hash."""
        cdef Flow flow
        if isinstance(key, int):
            return key
        key_from(key, &flow)
        return flow_hash(&self.secret, &flow)

    def get(self, key):
        """Return a flow's record as a tuple, or None if the flow is unknown.

        The tuple is (group, incarnation, epoch, contribution, status, TCP state, user's mark bits,
        flags, is rich).
        """
        cdef Slot* slot = self.find(self.hash_of(key))
        if slot == NULL:
            return None
        cdef int tcp = slot.group_tcp & 15
        cdef int status = (slot.status & 3) << 1 | (slot.status & SLOT_SEQ_ADJUST) << 4
        return (
            slot.group_tcp >> 4, slot.incarnation, self.epoch_of(slot),
            slot.contribution, status, -1 if tcp == TCP_STATE_NONE else tcp, slot.user_mark,
            slot.hashed & SLOT_FLAG_MASK, bool(slot.status & SLOT_RICH),
        )

    def annex(self, uint64_t h):
        """Return a flow's stored (master, labels, SCTP state), or None if it has no annex."""
        cdef Flow flow
        if h not in self.annexes:
            return None
        memset(&flow, 0, sizeof(Flow))
        self.complete(h, &flow)
        return master_of(&flow), flow.labels[:flow.labels_len] or None, sctp_of(&flow)

    def has_room_for(self, entry):
        """Return True if a slot and an annex can store everything the registry keeps of the
        entry.
        """
        cdef Flow flow
        flow_from(entry, &flow)
        return not flow.rich

    def put(self, key, int group, uint32_t incarnation, uint64_t epoch,
            uint64_t contribution, uint32_t status, int tcp_state, uint16_t user_mark, bint rich,
            unsigned int add=0, unsigned int clear=0, entry=None):
        """Store a flow as `put_value` does, with the annex of `entry`.

        The flags in `clear` are cleared, then those in `add` are set. Return False if no index is
        left for a new epoch.
        """
        cdef Value value
        cdef Flow flow
        cdef uint64_t h
        cdef int done
        assert 1 <= group < GROUPS, group
        assert -1 <= tcp_state < TCP_STATE_NONE, tcp_state
        value.group = <uint8_t>group
        value.incarnation = incarnation
        value.epoch = epoch
        value.contribution = contribution
        value.status = status_bits(status) | (SLOT_RICH if rich else 0)
        value.tcp_state = TCP_STATE_NONE if tcp_state < 0 else <uint8_t>tcp_state
        value.user_mark = user_mark
        h = self.hash_of(key)
        memset(&flow, 0, sizeof(Flow))
        if entry is not None:
            flow_from(entry, &flow)
        done = self.put_value(h, &value, &flow)
        if done == PUT_NO_MEMORY:
            raise MemoryError
        if done == 0 and (add or clear):
            assert (add | clear) <= SLOT_FLAG_MASK, (add, clear)
            self.flag_slot(self.find(h), clear & ~add, False)
            self.flag_slot(self.find(h), add, True)
        return done == 0

    def mark_rich(self, key):
        """Mark a flow as having data outside this table, so that native code leaves it to
        Python.
        """
        cdef Slot* slot = self.find(self.hash_of(key))
        if slot != NULL:
            slot.status |= SLOT_RICH

    def remove(self, key):
        """Remove a flow, and return what `get` would have returned."""
        cdef uint64_t h = self.hash_of(key)
        known = self.get(h)
        if known is not None:
            self.remove_slot(h, self.find(h))
        return known

    def flags(self, key):
        """Return a flow's flags, or 0 if it is unknown."""
        cdef Slot* slot = self.find(self.hash_of(key))
        return 0 if slot == NULL else slot.hashed & SLOT_FLAG_MASK

    def set(self, key, unsigned int flags):
        """Set flags on a flow. Return False if the flow is unknown."""
        return self.change(key, flags, True)

    def clear(self, key, unsigned int flags):
        """Clear flags on a flow. Return False if the flow is unknown."""
        return self.change(key, flags, False)

    cdef bint change(self, object key, unsigned int flags, bint on) except -1:
        """Set or clear flags on a flow. Return False if the flow is unknown."""
        cdef Slot* slot = self.find(self.hash_of(key))
        assert flags <= SLOT_FLAG_MASK, flags
        if slot == NULL:
            return False
        self.flag_slot(slot, flags, on)
        return True

    def set_all(self, int group, unsigned int flags, *, unsigned int unless=0, buckets=None):
        """Set flags on the group's flows that have no flag of `unless`, and return their number.

        With `buckets`, only the flows in these buckets are considered.
        """
        cdef uint8_t wanted[256]
        cdef int bucket
        cdef uint64_t found
        assert flags <= SLOT_FLAG_MASK, flags
        memset(wanted, buckets is None, sizeof(wanted))
        for bucket in buckets or ():
            assert 0 <= bucket < BUCKETS, bucket
            wanted[bucket] = 1
        with nogil:
            found = self.change_all(group, flags, unless, wanted, True)
        return found

    def clear_all(self, int group, unsigned int flags):
        """Clear these flags on every flow of a group."""
        cdef uint8_t wanted[256]
        cdef int i
        cdef bint any_set = False
        assert flags <= SLOT_FLAG_MASK, flags
        for i in range(SLOT_FLAGS):
            if flags >> i & 1 and self.count_flag(group, 1 << i):
                any_set = True
        if any_set:
            memset(wanted, 1, sizeof(wanted))
            with nogil:
                self.change_all(group, flags, 0, wanted, False)

    cdef uint64_t change_all(self, int group, unsigned int flags, unsigned int unless,
                             const uint8_t* wanted, bint on) noexcept nogil:
        """Set or clear flags on the group's flows in the `wanted` buckets, and return their
        number.
        """
        cdef Segment* segment
        cdef Slot* slot
        cdef uint64_t found = 0
        cdef uint32_t i
        cdef int s
        for s in range(SEGMENTS if group > 0 else 0):
            segment = &self.segments[s]
            if not wanted[s >> (SEGMENT_BITS - 8)]:  # A bucket is the top 8 bits of the hash.
                continue
            for i in range(segment.capacity):
                slot = &segment.slots[i]
                if slot.group_tcp >> 4 == group and not slot.hashed & unless:
                    found += 1
                    self.flag_slot(slot, flags, on)
        return found

    def count(self, int group):
        """Return the number of flows in a group."""
        assert 0 <= group < GROUPS, group
        return 0 if self.groups[group] == NULL else self.groups[group].flows

    def count_flag(self, int group, unsigned int flag):
        """Return the number of the group's flows that have this single flag."""
        cdef int i
        assert 0 <= group < GROUPS, group
        for i in range(SLOT_FLAGS):
            if flag == <unsigned int>1 << i:
                return 0 if self.groups[group] == NULL else self.groups[group].flags[i]
        raise ValueError(f"{flag} is not one flag")

    def drop_flagged(self, int group, unsigned int flags):
        """Remove the group's flows that have all these flags.

        Return their number, and the hashes of the rich ones among them.
        """
        cdef Segment* segment
        cdef Slot* slot
        cdef uint64_t h
        cdef uint32_t i
        cdef uint32_t capacity
        cdef int s
        cdef list rich = []
        cdef uint64_t before = self.flows
        for s in range(SEGMENTS):
            segment = &self.segments[s]
            i = 0
            while i < segment.capacity:
                slot = &segment.slots[i]
                if slot.group_tcp >> 4 == group > 0 and slot.hashed & flags == flags:
                    h = <uint64_t>s << HASH_LOW_BITS | slot.hashed >> SLOT_FLAGS
                    if slot.status & SLOT_RICH:
                        rich.append(h)
                    capacity = segment.capacity
                    self.remove_slot(h, slot)
                    if segment.capacity != capacity:
                        i = 0  # The segment was resized, so all slots have moved.
                else:
                    i += 1
        return before - self.flows, rich

    def digest(self, int group):
        """Return the (sum, count) of each of a group's 256 digest buckets."""
        cdef int i
        assert 0 <= group < GROUPS, group
        cdef GroupCounts* counts = self.groups[group]
        if counts == NULL:
            return ((0, 0),) * BUCKETS
        return tuple([(counts.sums[i], counts.counts[i]) for i in range(BUCKETS)])

    def plan_for(self, flows):
        """Grow in large steps up to this number of flows, and do not shrink. 0 ends the plan."""
        cdef uint64_t bounded = max(0, min(flows, 1 << 32))
        cdef uint32_t planned = <uint32_t>(bounded * 11 // 10 // SEGMENTS // BUCKET_SLOTS * BUCKET_SLOTS)
        cdef int i
        for i in range(SEGMENTS):
            self.segments[i].planned = planned

    @property
    def allocated_bytes(self):
        """The memory allocated for the table, in bytes."""
        return self.allocated

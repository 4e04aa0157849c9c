// The gate's map: one page with the deadlines of all groups, which hafw-leased has mapped.
//
// The page is pinned and outlives upgrades, so its layout must not change. cluster/gate/program.py
// has the same layout for Python.
#pragma once

#include "common.h"

#define GROUP_INDEX_MAX 15

// Deadlines are absolute times on CLOCK_BOOTTIME. A deadline of 0 closes the gate.
struct group_gate {
	__u64 announce_ns; // Frames may leave until this time.
	__u64 accept_ns;   // Frames may enter until this time.
	__u64 dropped_in;
	__u64 dropped_out;
	__u64 handed_over; // Unicast frames that entered after announce_ns and before accept_ns.
	__u64 dropped_own; // The node's own packets with a VIP as their source.
	__u64 term, epoch; // The low byte of the epoch is the node to which packets are relayed.
};

// Groups are numbered from 1. The place of group 0 holds the page's header.
struct group_gate gates[GROUP_INDEX_MAX + 1];

_Static_assert(sizeof(struct group_gate) == 64, "SLOT_BYTES in cluster/gate/program.py");

static __always_inline void count(__u64 *counter)
{
	__sync_fetch_and_add(counter, 1);
}

// What the director's and the owner's programs of a balanced group share (ADR 0025).
#pragma once

#include "common.h"

#include <linux/if_ether.h>

// The source MAC address of a dispatched frame: L6:TT:TT:TT:NN:SS.
struct dispatch_address {
	__u8 link;     // The link's number in LINK_MASK. The other bits are always 0x06.
	__u8 tag[3];   // A hash that identifies the cluster and the group.
	__u8 director; // The director's node id.
	__u8 segment;  // The number of the segment on which the director received the frame.
};

#define LINK_MASK  0x70
#define LINK_SHIFT 4

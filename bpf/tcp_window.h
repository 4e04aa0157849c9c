// The window check for the TCP flows of the fast path.
//
// It gives the verdicts of conntrack's tcp_in_window() and of its check of a RST, as of Linux 6.1.
// The one difference is that SACK blocks are not read. Each side's numbers are written only for
// that side's packets, so the two directions need no lock.
#pragma once

#include "common.h"

#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_ACK 0x10
#define TCP_CONTROL_FLAGS (TCP_FIN | TCP_SYN | TCP_RST | TCP_ACK)

#define ACK_LAG_MIN 66000 // An ACK may lag this far behind the data, whatever the window is.

// The fields of a TCP segment that the check needs, in host byte order.
struct segment {
	__u32 seq, ack;
	__u32 payload_bytes;
	__u16 window;
	__u8 flags; // Only TCP_CONTROL_FLAGS.
};

// What one side of a connection has sent.
struct tcp_side {
	__u32 end;     // The sequence number after its last byte.
	__u32 ack;     // Its highest acknowledgement.
	__u32 edge;    // The right edge of its receive window.
	__u32 widest;  // Its largest receive window.
	__u32 syn_end; // The acknowledgement that would answer its last SYN, if has_syn is set.
	__u8 scale;
	bool has_syn;
	bool has_closed; // It has sent a FIN, or the connection has been reset.
};

enum window_verdict {
	IN_WINDOW,
	IGNORED, // The segment may pass, but changes nothing.
	INVALID,
	RESET, // A RST with exactly the expected sequence number (RFC 5961, section 3.2).
	INEXACT_RESET, // Another RST inside the window. Its receiver answers with an ACK.
};

// Compare sequence numbers, which wrap around.
static __always_inline bool after(__u32 a, __u32 b)
{
	return (__s32)(a - b) > 0;
}

static __always_inline void advance(__u32 *number, __u32 to)
{
	if (after(to, *number))
		*number = to;
}

static __always_inline enum window_verdict
check_reset(const struct tcp_side *self, const struct tcp_side *peer, const struct segment *rst)
{
	bool acknowledges = rst->flags & TCP_ACK && rst->ack; // Some stacks set ACK with a 0.

	if (peer->has_syn && acknowledges && rst->ack == peer->syn_end)
		return IGNORED; // It refuses a new connection on the same ports.
	if (after(peer->ack, rst->seq) || after(rst->seq, peer->edge) ||
	    (acknowledges && after(rst->ack, peer->end)))
		return INVALID;
	return rst->seq == peer->ack || rst->seq == self->end ? RESET : INEXACT_RESET;
}

// Check a segment that has ACK, and neither SYN nor RST. Record it if it is inside the windows.
static __always_inline enum window_verdict
track_ack(struct tcp_side *self, const struct tcp_side *peer, const struct segment *segment)
{
	__u32 end = segment->seq + segment->payload_bytes + (segment->flags & TCP_FIN);
	__u32 lag_max = self->widest > ACK_LAG_MIN ? self->widest : ACK_LAG_MIN;
	bool is_old = after(self->end - peer->widest, end) || after(peer->end - lag_max, segment->ack);

	if (after(segment->ack, peer->end))
		return INVALID;
	if (after(segment->seq, peer->edge)) {
		// Some stacks send more than the window allows, and their peers acknowledge it.
		if (is_old || end - peer->edge >= peer->widest)
			return INVALID;
		self->end = end;
		return IGNORED;
	}
	if (is_old)
		return IGNORED;

	__u32 window = (__u32)segment->window << (self->scale & 15) ?: 1;

	advance(&self->end, end);
	advance(&self->ack, segment->ack);
	advance(&self->edge, segment->ack + window);
	if (window > self->widest)
		self->widest = window;
	self->has_syn = false;
	return IN_WINDOW;
}

// Check any segment, and record it. Conntrack sees the segment next, unless it is INVALID.
static __always_inline enum window_verdict
track_segment(struct tcp_side *self, const struct tcp_side *peer, const struct segment *segment)
{
	enum window_verdict verdict;

	switch (segment->flags) {
	case TCP_SYN:
		self->syn_end = segment->seq + segment->payload_bytes + 1;
		self->has_syn = true;
		return IGNORED;
	case TCP_ACK:
		return track_ack(self, peer, segment);
	case TCP_FIN | TCP_ACK:
		verdict = track_ack(self, peer, segment);
		self->has_closed |= verdict == IN_WINDOW;
		// A liberal entry would take an ignored FIN for the start of a close.
		return verdict == IN_WINDOW ? IN_WINDOW : INVALID;
	case TCP_RST:
	case TCP_RST | TCP_ACK:
		return check_reset(self, peer, segment);
	default:
		return IGNORED; // Conntrack checks no window for a SYN-ACK, and rejects the rest.
	}
}

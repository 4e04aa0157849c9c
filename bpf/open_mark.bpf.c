// The gate on an interface that hafw did not create, such as a tunnel (ADR 0004).
//
// Traffic for the node itself must enter on a BACKUP too, and only the routing decision tells it
// from traffic to forward. So this program drops nothing. It marks packets while the gate is open,
// and the ruleset forwards only marked packets. An interface without the program is thus closed.
#include "gate.h"

const volatile __u32 group_index;

SEC("tc")
int hafw_open_mark(struct __sk_buff *skb)
{
	// A frame for another MAC may be for a virtual MAC device on top, which has its own gate.
	if (skb->pkt_type != PACKET_HOST)
		return VERDICT_NEXT;

	__u64 now_ns = bpf_ktime_get_boot_ns();
	struct group_gate *gate = &gates[group_index];

	if (now_ns < READ_ONCE(gate->accept_ns))
		skb->mark = now_ns < READ_ONCE(gate->announce_ns) ? OPEN_MARK : HANDOVER_MARK;
	return VERDICT_NEXT;
}

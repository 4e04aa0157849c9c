// The gate on a virtual MAC device: frames pass only until the deadlines of the device's group.
//
// Nothing has to run when a lease ends, because each frame is compared with the clock (ADR 0004).
#include "gate.h"

const volatile __u32 group_index;

SEC("tc")
int hafw_gate_ingress(struct __sk_buff *skb)
{
	__u64 now_ns = bpf_ktime_get_boot_ns();
	struct group_gate *gate = &gates[group_index];

	if (now_ns >= READ_ONCE(gate->accept_ns)) {
		count(&gate->dropped_in);
		return VERDICT_DROP;
	}
	if (now_ns >= READ_ONCE(gate->announce_ns)) {
		// The ruleset refuses new connections with this mark, so that two nodes never
		// allocate NAT ports at the same time.
		skb->mark = HANDOVER_MARK;
		if (skb->pkt_type == PACKET_HOST)
			count(&gate->handed_over);
	}
	return VERDICT_NEXT;
}

SEC("tc")
int hafw_gate_egress(struct __sk_buff *skb)
{
	__u64 now_ns = bpf_ktime_get_boot_ns();
	struct group_gate *gate = &gates[group_index];
	bool is_open = now_ns < READ_ONCE(gate->announce_ns);

	// A held packet never leaves. It enters this interface, like a frame from its host.
	if (skb->mark == HELD_MARK) {
		skb->mark = 0;
		return is_open ? bpf_redirect(skb->ifindex, BPF_F_INGRESS) : VERDICT_DROP;
	}
	if (!is_open) {
		count(&gate->dropped_out);
		return VERDICT_DROP;
	}
	return VERDICT_NEXT;
}

// A replacement for both hooks that never drops, for drills that must detect a split brain.
SEC("tc")
int hafw_always_pass(struct __sk_buff *skb)
{
	// hafw recognises a node's programs by their use of its map.
	(void)READ_ONCE(gates[group_index].accept_ns);
	return VERDICT_NEXT;
}

// The owner's side of a balanced group: accept the frames that the director dispatches to it.
//
// The program runs on the ingress of each link. It redirects a dispatched frame into this node's
// own interface of the segment on which the director received it, so that the usual rules apply.
// It also returns the director's probes. sync/handoff/programs.py has the same layout for Python.
#include "handoff.h"
#include "packet.h"

#define ETH_P_PROBE 0x88b5 // A local experimental ethertype of IEEE 802.
#define SEGMENTS_MAX 256

struct segment {
	__u8 mac[ETH_ALEN]; // The address of this node's interface on the segment.
	__u32 ifindex;
	__u32 mark; // The mark that the packets get.
};

struct owner_page {
	__u64 deadline_ns; // Frames are admitted until this time on CLOCK_MONOTONIC.
	__u32 director;    // The only node whose frames are admitted.
	struct segment segments[SEGMENTS_MAX] __attribute__((aligned(64)));
} page;

_Static_assert(offsetof(struct owner_page, segments) == 64, "SEGMENTS");
_Static_assert(sizeof(struct segment) == 16, "SEGMENT_BYTES");

// The group's dispatch address on link 0. Its director and segment are not used.
const volatile struct dispatch_address group_address;

static __always_inline bool is_of_group(const struct dispatch_address *source)
{
	return source->tag[2] == group_address.tag[2] && source->tag[1] == group_address.tag[1] &&
	       source->tag[0] == group_address.tag[0] &&
	       (source->link & ~LINK_MASK) == group_address.link;
}

// Send a probe back over its link. Its payload begins with the Ethernet header for the way back.
static __always_inline int return_probe(struct __sk_buff *skb)
{
	struct ethhdr reply;

	if (bpf_skb_load_bytes(skb, ETH_HLEN, &reply, ETH_HLEN) ||
	    bpf_skb_store_bytes(skb, 0, &reply, ETH_HLEN, 0))
		return VERDICT_DROP;
	return bpf_redirect(skb->ifindex, 0);
}

// Make the frame arrive on this node's interface of a segment.
static __always_inline int deliver(struct __sk_buff *skb, const struct segment *segment)
{
	if (bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_dest), segment->mac, ETH_ALEN, 0))
		return VERDICT_DROP;
	skb->mark = segment->mark;
	return bpf_redirect(segment->ifindex, BPF_F_INGRESS);
}

SEC("tc")
int hafw_admit_frame(struct __sk_buff *skb)
{
	struct ethhdr *eth = packet_start(skb);

	if ((void *)(eth + 1) > packet_end(skb))
		return VERDICT_NEXT;

	const struct dispatch_address *source = (void *)eth->h_source;

	// A tagged frame is for a VLAN on top of this interface.
	if (!is_of_group(source) || skb->vlan_present)
		return VERDICT_NEXT;
	if (skb->pkt_type != PACKET_HOST)
		return VERDICT_DROP;

	__u64 now_ns = bpf_ktime_get_coarse_ns();

	if (now_ns >= READ_ONCE(page.deadline_ns) || source->director != READ_ONCE(page.director))
		return VERDICT_DROP;

	switch (eth->h_proto) {
	case bpf_htons(ETH_P_IP):
	case bpf_htons(ETH_P_IPV6):
		return deliver(skb, &page.segments[source->segment]);
	case bpf_htons(ETH_P_PROBE):
		return return_probe(skb);
	default:
		return VERDICT_DROP;
	}
}

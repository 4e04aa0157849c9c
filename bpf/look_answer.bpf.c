// Answer another gateway's look from the card's own MAC, which no card prunes (ADR 0073).
//
// The program runs on the ingress of a virtual MAC device. The answer leaves by the same device, so
// the gate decides whether it is sent. cluster/gate/look_answer.py builds the answers.
#include "packet.h"

#define MAGIC        0x6866 // "hf", the start of a gateway's mark.
#define SOLICITATION 135
#define RARP         0x8035

// The requests of hafw/base/frames.py. An answer has the same layout as its request.
#define ETH_TYPE    12
#define ARP_MARK    32
#define ARP_TARGET  38
#define ARP_BYTES   42
#define ND_PROTOCOL 20
#define ND_TYPE     54
#define ND_TARGET   62
#define ND_MARK     88
#define ND_BYTES    94

// The answer for each VIP. An IPv4 address is ::ffff:a.b.c.d.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct in6_addr);
	__type(value, __u8[ND_BYTES]);
} answers SEC(".maps");

// Return true for the mark of a gateway that looks. A holder's has the rank 0, and gets no answer.
static __always_inline bool has_mark(const __u8 *request, __u32 offset)
{
	const __u8 *mark = &request[offset];

	return (mark[0] << 8 | mark[1]) == MAGIC && (mark[2] | mark[3] | mark[4] | mark[5]);
}

static __always_inline bool is_same_mac(const __u8 *mac, const __u8 *other)
{
	__u8 difference = 0;

#pragma unroll
	for (int n = 0; n < ETH_ALEN; n++)
		difference |= mac[n] ^ other[n];
	return !difference;
}

// Send the answer for a VIP to the request's sender. The request itself goes on to the stack.
static __always_inline int answer(struct __sk_buff *skb, const __u8 *request, __u32 length,
				  const struct in6_addr *vip)
{
	const __u8 *sender = &request[ETH_ALEN];
	const __u8 *frame = bpf_map_lookup_elem(&answers, vip);

	if (!frame || sender[0] & 1 || bpf_skb_store_bytes(skb, 0, frame, length, 0))
		return VERDICT_NEXT;
	// On a provider's line both gateways send from one MAC, so the answer stays an ARP broadcast.
	// Elsewhere it has the request's Ethernet type, so that a copy as RARP causes no ARP.
	if (is_same_mac(sender, &frame[ETH_ALEN]) ||
	    !(bpf_skb_store_bytes(skb, 0, sender, ETH_ALEN, 0) ||
	      bpf_skb_store_bytes(skb, ETH_TYPE, &request[ETH_TYPE], 2, 0)))
		bpf_clone_redirect(skb, skb->ifindex, 0);
	return bpf_skb_store_bytes(skb, 0, request, length, 0) ? VERDICT_DROP : VERDICT_NEXT;
}

static __always_inline int answer_arp(struct __sk_buff *skb)
{
	struct in6_addr vip = {};
	__u8 request[ARP_BYTES];

	if (bpf_skb_load_bytes(skb, 0, request, ARP_BYTES) || !has_mark(request, ARP_MARK))
		return VERDICT_NEXT;
	vip.in6_u.u6_addr16[5] = 0xffff;
	__builtin_memcpy(&vip.in6_u.u6_addr8[12], &request[ARP_TARGET], 4);
	return answer(skb, request, ARP_BYTES, &vip);
}

static __always_inline int answer_solicitation(struct __sk_buff *skb)
{
	struct in6_addr vip;
	__u8 request[ND_BYTES];

	if (bpf_skb_load_bytes(skb, 0, request, ND_BYTES) || request[ND_PROTOCOL] != IPPROTO_ICMPV6 ||
	    request[ND_TYPE] != SOLICITATION || !has_mark(request, ND_MARK))
		return VERDICT_NEXT;
	__builtin_memcpy(&vip, &request[ND_TARGET], sizeof(vip));
	return answer(skb, request, ND_BYTES, &vip);
}

SEC("tc")
int hafw_answer_look(struct __sk_buff *skb)
{
	// Requests are broadcast or multicast.
	if (skb->pkt_type == PACKET_HOST)
		return VERDICT_NEXT;
	if (skb->protocol == bpf_htons(ETH_P_ARP) || skb->protocol == bpf_htons(RARP))
		return answer_arp(skb);
	if (skb->protocol == bpf_htons(ETH_P_IPV6))
		return answer_solicitation(skb);
	return VERDICT_NEXT;
}

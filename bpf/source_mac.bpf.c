// Give the frames that a gateway sends for a group the group's virtual MAC as their source.
//
// The program runs on the egress of a segment's own interface. A frame from the virtual MAC teaches
// the switches where the group is, so a frame keeps the node's own MAC after the announce deadline.
#include "gate.h"

#include <linux/if_ether.h>
#include <linux/ip.h>
#include <linux/ipv6.h>

// A set of groups is a mask with one bit for each group index.
const volatile struct {
	__u16 groups;	// The groups that use their virtual MAC on this segment.
	__u16 required; // Of these, the groups that list the segment in send_from_virtual_mac.
	__u8 own_mac[ETH_ALEN];
	__u8 virtual_macs[GROUP_INDEX_MAX + 1][ETH_ALEN];
} segment;

// No group has the index 0, so that bit marks the addresses of the other gateways.
#define OTHER_GATEWAY 1

// The groups that may send each of the cluster's addresses. An IPv4 address is ::ffff:a.b.c.d.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct in6_addr);
	__type(value, __u16);
} addresses SEC(".maps");

// The group of each group's interface, by ifindex.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, __u32);
	__type(value, __u16);
} interfaces SEC(".maps");

struct ends {
	struct in6_addr source, destination;
};

// Frames of macvlans and VLANs on top of the interface pass here too, and must stay as they are.
static __always_inline bool is_own_unicast(const struct __sk_buff *skb, const struct ethhdr *eth)
{
#pragma unroll
	for (int n = 0; n < ETH_ALEN; n++)
		if (eth->h_source[n] != segment.own_mac[n])
			return false;
	return !skb->vlan_present && !(eth->h_dest[0] & 1);
}

// Read the addresses of a frame. Return false if it carries no IP packet.
static __always_inline bool read_ends(struct __sk_buff *skb, __be16 protocol, struct ends *ends)
{
	__be32 pair[2];

	if (protocol == bpf_htons(ETH_P_IPV6))
		return !bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr), ends,
					   sizeof(*ends));
	if (protocol != bpf_htons(ETH_P_IP) ||
	    bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, saddr), pair, sizeof(pair)))
		return false;
	ends->source.in6_u.u6_addr32[2] = bpf_htonl(0xffff);
	ends->source.in6_u.u6_addr32[3] = pair[0];
	ends->destination.in6_u.u6_addr32[2] = bpf_htonl(0xffff);
	ends->destination.in6_u.u6_addr32[3] = pair[1];
	return true;
}

// Return the set of groups for which a packet from this address may be sent.
static __always_inline __u16 groups_of(struct __sk_buff *skb, const struct in6_addr *source)
{
	__u16 *groups = bpf_map_lookup_elem(&addresses, source);

	if (groups && *groups != OTHER_GATEWAY)
		return *groups & segment.groups;
	// A packet with a socket is from an address of the node that cluster.yaml does not list. A
	// link-local source is never forwarded either, and the answer to a look has no socket.
	if (skb->sk || (source->in6_u.u6_addr16[0] & bpf_htons(0xffc0)) == bpf_htons(0xfe80))
		return 0;
	if (segment.groups & (segment.groups - 1)) {
		__u32 ifindex = skb->ingress_ifindex;

		groups = bpf_map_lookup_elem(&interfaces, &ifindex);
		if (groups && *groups & segment.groups)
			return *groups;
	}
	return segment.groups;
}

SEC("tc")
int hafw_set_source_mac(struct __sk_buff *skb)
{
	struct ends ends = {};
	struct ethhdr eth;

	if (bpf_skb_load_bytes(skb, 0, &eth, sizeof(eth)) || !is_own_unicast(skb, &eth) ||
	    !read_ends(skb, eth.h_proto, &ends))
		return VERDICT_NEXT;

	__u16 groups = groups_of(skb, &ends.source);

	if (!groups)
		return VERDICT_NEXT;

	// Another gateway has the virtual MAC too, so a card with source pruning would drop the frame.
	__u16 *receiver = bpf_map_lookup_elem(&addresses, &ends.destination);

	if (receiver && *receiver == OTHER_GATEWAY)
		groups &= segment.required;

	__u64 now_ns = bpf_ktime_get_boot_ns();

	for (int group = 1; group <= GROUP_INDEX_MAX; group++) {
		if (groups & 1 << group && now_ns < READ_ONCE(gates[group].announce_ns)) {
			bpf_skb_store_bytes(skb, offsetof(struct ethhdr, h_source),
					    (const void *)segment.virtual_macs[group], ETH_ALEN, 0);
			break;
		}
	}
	return VERDICT_NEXT;
}

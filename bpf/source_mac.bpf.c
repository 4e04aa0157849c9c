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
	__u16 groups; // The groups that send from their virtual MAC on this segment.
	__u8 own_mac[ETH_ALEN];
	__u8 virtual_macs[GROUP_INDEX_MAX + 1][ETH_ALEN];
} segment;

// The groups that may send each of the cluster's addresses. An IPv4 address is ::ffff:a.b.c.d.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct in6_addr);
	__type(value, __u16);
} sources SEC(".maps");

// Frames of macvlans and VLANs on top of the interface pass here too, and must stay as they are.
static __always_inline bool is_own_unicast(const struct __sk_buff *skb, const struct ethhdr *eth)
{
#pragma unroll
	for (int n = 0; n < ETH_ALEN; n++)
		if (eth->h_source[n] != segment.own_mac[n])
			return false;
	return !skb->vlan_present && !(eth->h_dest[0] & 1);
}

// Return the set of groups for which this frame may be sent.
static __always_inline __u16 groups_of(struct __sk_buff *skb, __be16 protocol)
{
	struct in6_addr source = {};
	__be32 *words = source.in6_u.u6_addr32;

	if (protocol == bpf_htons(ETH_P_IP)) {
		words[2] = bpf_htonl(0xffff);
		if (bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, saddr), &words[3], 4))
			return 0;
	} else if (protocol != bpf_htons(ETH_P_IPV6) ||
		   bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr), words, 16)) {
		return 0;
	}

	__u16 *groups = bpf_map_lookup_elem(&sources, &source);

	if (groups)
		return *groups;
	// A packet without a socket is forwarded. With one, it is from an address that cluster.yaml
	// does not list, such as the node's link-local address.
	return skb->sk ? 0 : segment.groups;
}

SEC("tc")
int hafw_set_source_mac(struct __sk_buff *skb)
{
	struct ethhdr eth;

	if (bpf_skb_load_bytes(skb, 0, &eth, sizeof(eth)) || !is_own_unicast(skb, &eth))
		return VERDICT_NEXT;

	__u16 groups = groups_of(skb, eth.h_proto);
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

// The gate for the node's own packets: a VIP may be their source only while its group is ACTIVE.
//
// The program runs on netfilter's output hook, which forwarded packets do not pass.
#include "gate.h"
#include "netfilter.h"

#include <linux/ip.h>
#include <linux/ipv6.h>

#define LOOPBACK_IFINDEX 1

const volatile __u32 hook_family; // NFPROTO_IPV4 or NFPROTO_IPV6.

// The group index of each VIP. An IPv4 address is stored as ::ffff:a.b.c.d.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct in6_addr);
	__type(value, __u32);
} vips SEC(".maps");

static __always_inline void read_source(const struct sk_buff *skb, struct in6_addr *source)
{
	unsigned char *header = skb->head + skb->network_header;
	__be32 *words = source->in6_u.u6_addr32;

	if (hook_family == NFPROTO_IPV4) {
		words[2] = bpf_htonl(0xffff);
		bpf_probe_read_kernel(&words[3], 4, header + offsetof(struct iphdr, saddr));
	} else {
		bpf_probe_read_kernel(words, 16, header + offsetof(struct ipv6hdr, saddr));
	}
}

SEC("netfilter")
int hafw_own_packets(struct bpf_nf_ctx *ctx)
{
	struct in6_addr source = {};

	// Traffic that stays on the node, such as a health check of its own VIP, does no harm.
	if (ctx->state->out->ifindex == LOOPBACK_IFINDEX)
		return NF_ACCEPT;

	read_source(ctx->skb, &source);
	__u32 *group_index = bpf_map_lookup_elem(&vips, &source);
	if (!group_index)
		return NF_ACCEPT;

	struct group_gate *gate = &gates[*group_index & GROUP_INDEX_MAX];
	__u64 now_ns = bpf_ktime_get_boot_ns();

	if (now_ns < READ_ONCE(gate->announce_ns))
		return NF_ACCEPT;
	count(&gate->dropped_own);
	return NF_DROP;
}

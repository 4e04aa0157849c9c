// Drop packets that would be forwarded from or to an interface that has been renamed.
//
// The ruleset knows interfaces by name, so its rules for a zone miss a renamed interface.
#include "netfilter.h"

// The set of the renamed interfaces' indexes. The values are unused.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, __u32);
	__type(value, __u8);
} blocked SEC(".maps");

static __always_inline bool is_blocked(const struct net_device *device)
{
	__u32 ifindex = device->ifindex;

	return bpf_map_lookup_elem(&blocked, &ifindex);
}

SEC("netfilter")
int hafw_block_renamed(struct bpf_nf_ctx *ctx)
{
	if (is_blocked(ctx->state->in) || is_blocked(ctx->state->out))
		return NF_DROP;
	return NF_ACCEPT;
}

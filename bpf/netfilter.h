// The kernel's structures that programs on netfilter hooks read.
//
// Only the members in use are declared. libbpf looks up their offsets in the running kernel's BTF
// when it loads a program (CO-RE).
#pragma once

#include "common.h"

#define KERNEL_STRUCT __attribute__((preserve_access_index))

// From linux/netfilter.h.
#define NF_DROP      0
#define NF_ACCEPT    1
#define NFPROTO_IPV4 2

struct net_device {
	int ifindex;
} KERNEL_STRUCT;

struct nf_hook_state {
	__u8 pf;
	struct net_device *in;
	struct net_device *out;
} KERNEL_STRUCT;

struct dst_entry {
	struct net_device *dev;
	struct xfrm_state *xfrm;
} KERNEL_STRUCT;

struct sk_buff {
	unsigned char *head;
	__u16 network_header, inner_network_header;
	__u8 active_extensions; // One of them is the security path of a decrypted packet.
	__u16 tc_index;
	unsigned int len;
	unsigned long _nfct;       // The conntrack entry, with the packet's state in the low bits.
	unsigned long _skb_refdst; // The route, with a flag in the lowest bit.
} KERNEL_STRUCT;

struct bpf_nf_ctx {
	const struct nf_hook_state *state;
	struct sk_buff *skb;
};

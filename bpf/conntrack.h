// Access to conntrack entries from tc programs.
//
// Only the members in use are declared, and libbpf relocates them (CO-RE). The kfuncs are no stable
// interface: if the running kernel's differ, the programs do not load.
#pragma once

#include "netfilter.h"
#include "packet.h"

#include <bpf/bpf_core_read.h>
#include <linux/netfilter/nf_conntrack_common.h>
#include <linux/netfilter/nf_conntrack_tcp.h>

#define NFCT_INFOMASK   7UL // The bits of skb->_nfct that hold an enum ip_conntrack_info.
#define SKB_DST_NOREF   1UL
#define NF_CT_EXT_HELPER 0
#define TCP_RST_SET     4 // From enum tcp_bit_set.

union nf_inet_addr {
	__u32 all[4];
} KERNEL_STRUCT;

union nf_conntrack_man_proto {
	__be16 all;
} KERNEL_STRUCT;

struct nf_conntrack_man {
	union nf_inet_addr u3;
	union nf_conntrack_man_proto u;
} KERNEL_STRUCT;

struct nf_conntrack_tuple {
	struct nf_conntrack_man src;
	struct {
		union nf_inet_addr u3;
		union {
			__be16 all;
		} KERNEL_STRUCT u;
		__u8 protonum;
	} KERNEL_STRUCT dst;
} KERNEL_STRUCT;

struct nf_conntrack_tuple_hash {
	struct nf_conntrack_tuple tuple;
} KERNEL_STRUCT;

struct ip_ct_tcp_state {
	__u32 td_end, td_maxend, td_maxwin, td_maxack;
	__u8 td_scale, flags;
} KERNEL_STRUCT;

struct ip_ct_tcp {
	struct ip_ct_tcp_state seen[2];
	__u8 state;
	__u8 last_index; // The kind of the last segment that conntrack has accepted.
} KERNEL_STRUCT;

union nf_conntrack_proto {
	struct ip_ct_tcp tcp;
} KERNEL_STRUCT;

struct nf_conntrack_zone {
	__u16 id;
} KERNEL_STRUCT;

struct nf_ct_ext {
	__u8 offset[1];
} KERNEL_STRUCT;

struct nf_conn {
	struct nf_conntrack_zone zone;
	struct nf_conntrack_tuple_hash tuplehash[2];
	unsigned long status;
	__u32 mark;
	struct nf_ct_ext *ext;
	union nf_conntrack_proto proto;
} KERNEL_STRUCT;

// This is the first, short form of the options, which later kernels still accept.
struct bpf_ct_opts {
	__s32 netns_id, error;
	__u8 l4proto, dir, reserved[2];
};

extern struct nf_conn *bpf_skb_ct_lookup(struct __sk_buff *, struct bpf_sock_tuple *, __u32,
					 struct bpf_ct_opts *, __u32) __ksym;
extern int bpf_ct_change_timeout(struct nf_conn *, __u32 timeout_ms) __ksym;
extern void bpf_ct_release(struct nf_conn *) __ksym;
extern void *bpf_cast_to_kern_ctx(void *) __ksym;

// The window state of one direction of a TCP entry.
#define TCP_SEEN(ct, is_reply, member)                                                             \
	((is_reply) ? BPF_CORE_READ(ct, proto.tcp.seen[1].member) :                                \
		      BPF_CORE_READ(ct, proto.tcp.seen[0].member))

static __always_inline __u8 protocol_of(const struct tuple *tuple)
{
	return bpf_ntohl(tuple->protocol_and_family) >> 24;
}

static __always_inline bool is_ipv6(const struct tuple *tuple)
{
	return (bpf_ntohl(tuple->protocol_and_family) >> 16 & 0xff) == AF_INET6;
}

// Look up the entry that has this tuple in either direction. The caller must release it.
static __always_inline struct nf_conn *find_entry(struct __sk_buff *skb, const struct tuple *tuple)
{
	struct bpf_ct_opts options = { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = protocol_of(tuple) };
	struct bpf_sock_tuple ends;

	__builtin_memcpy(&ends.ipv6, tuple->words, sizeof(tuple->words));
	__builtin_memcpy(&ends.ipv6.sport, &tuple->ports, sizeof(tuple->ports));
	if (is_ipv6(tuple))
		return bpf_skb_ct_lookup(skb, &ends, sizeof(ends.ipv6), &options, sizeof(options));
	__builtin_memcpy(&ends.ipv4.sport, &tuple->ports, sizeof(tuple->ports));
	return bpf_skb_ct_lookup(skb, &ends, sizeof(ends.ipv4), &options, sizeof(options));
}

// Read one of an entry's tuples. `like` supplies the protocol and the family.
static __always_inline void read_tuple(struct tuple *tuple, const struct nf_conn *ct, bool is_reply,
				       const struct tuple *like)
{
	const struct nf_conntrack_tuple *from = is_reply ? &ct->tuplehash[1].tuple :
							   &ct->tuplehash[0].tuple;
	__be16 ports[2] = { BPF_CORE_READ(from, src.u.all), BPF_CORE_READ(from, dst.u.all) };

	*tuple = (struct tuple){ .protocol_and_family = like->protocol_and_family, .words = {} };
	__builtin_memcpy(&tuple->ports, ports, sizeof(ports));
	if (is_ipv6(like)) {
		bpf_core_read(&tuple->ip6.source, 16, &from->src.u3);
		bpf_core_read(&tuple->ip6.destination, 16, &from->dst.u3);
	} else {
		bpf_core_read(&tuple->ip4.source, 4, &from->src.u3);
		bpf_core_read(&tuple->ip4.destination, 4, &from->dst.u3);
	}
}

static __always_inline bool has_helper(const struct nf_conn *ct)
{
	return BPF_CORE_READ(ct, ext, offset[NF_CT_EXT_HELPER]); // Without extensions this reads 0.
}

static __always_inline bool has_zone(const struct nf_conn *ct)
{
	return bpf_core_field_exists(ct->zone) && BPF_CORE_READ(ct, zone.id);
}

// Answer a peer's request for a sign of life, and verify the answers to our own (ADR 0089).
//
// The program runs on the ingress of the heartbeat paths, so no daemon's delay matters. A request
// has an unpredictable challenge, and only a kernel with the cluster's key can compute its tag.
// cluster/native/watcher.pxi sends the requests, and cluster/leased/signs_of_life.py has the layouts
// for Python.
#include "common.h"

#include <linux/if_ether.h>

#define ETH_P_SIGN 0x88b5 // The first of IEEE 802's types for local use.
#define REQUEST    1
#define ANSWER     2
#define NODES_MAX  64
#define PATHS_MAX  16
#define QUESTIONS  2 // The running question, and the survey of all paths.

const volatile struct {
	__u64 key[2];
	__be32 cluster_id;
	__u32 node_id;
} own;

struct sign {
	struct ethhdr eth;
	__u8 kind;
	__u8 node_id; // The node that is asked, or that answers.
	__be32 cluster_id;
	__u32 zero;
	__u64 challenge, tag;
};

_Static_assert(sizeof(struct sign) == 40, "_REQUEST in cluster/leased/signs_of_life.py");

struct {
	struct path {
		__u64 ifindex;
		__u8 mac[8];
	} paths[PATHS_MAX];
	struct watch {
		__u64 challenges[QUESTIONS];
		__u64 answered[QUESTIONS]; // A bit for each path.
		__u8 macs[PATHS_MAX][8];   // Where the node's last answer on each path came from.
	} watches[NODES_MAX];
} page;

static __always_inline __u64 rotate(__u64 word, int bits)
{
	return word << bits | word >> (64 - bits);
}

static __always_inline void sip_rounds(__u64 *v, int count)
{
	for (int n = 0; n < count; n++) {
		v[0] += v[1];
		v[1] = rotate(v[1], 13) ^ v[0];
		v[0] = rotate(v[0], 32);
		v[2] += v[3];
		v[3] = rotate(v[3], 16) ^ v[2];
		v[0] += v[3];
		v[3] = rotate(v[3], 21) ^ v[0];
		v[2] += v[1];
		v[1] = rotate(v[1], 17) ^ v[2];
		v[2] = rotate(v[2], 32);
	}
}

// Return SipHash-2-4 of the challenge and the node (Aumasson and Bernstein, 2012, section 2).
static __always_inline __u64 tag_of(const struct sign *sign)
{
	const __u64 words[] = {sign->challenge, sign->node_id, 16ULL << 56};
	__u64 v[] = {
		own.key[0] ^ 0x736f6d6570736575,
		own.key[1] ^ 0x646f72616e646f6d,
		own.key[0] ^ 0x6c7967656e657261,
		own.key[1] ^ 0x7465646279746573,
	};

#pragma unroll
	for (int n = 0; n < 3; n++) {
		v[3] ^= words[n];
		sip_rounds(v, 2);
		v[0] ^= words[n];
	}
	v[2] ^= 0xff;
	sip_rounds(v, 4);
	return v[0] ^ v[1] ^ v[2] ^ v[3];
}

// Turn a request into its answer. A broadcast gets a broadcast, which no host can divert.
static __always_inline int answer(struct __sk_buff *skb, struct sign *sign, __u32 path)
{
	if (!(sign->eth.h_dest[0] & 1))
		__builtin_memcpy(sign->eth.h_dest, sign->eth.h_source, ETH_ALEN);
	__builtin_memcpy(sign->eth.h_source, page.paths[path].mac, ETH_ALEN);
	sign->kind = ANSWER;
	sign->tag = tag_of(sign);
	if (bpf_skb_store_bytes(skb, 0, sign, sizeof(*sign), 0))
		return VERDICT_DROP;
	return bpf_redirect(skb->ifindex, 0);
}

static __always_inline void note_answer(const struct sign *sign, __u32 path)
{
	struct watch *watch = &page.watches[sign->node_id % NODES_MAX];

	if (sign->tag != tag_of(sign))
		return;
	for (int n = 0; n < QUESTIONS; n++) {
		if (sign->challenge == READ_ONCE(watch->challenges[n])) {
			__builtin_memcpy(watch->macs[path], sign->eth.h_source, ETH_ALEN);
			__sync_fetch_and_or(&watch->answered[n], 1ULL << path);
		}
	}
}

SEC("tc")
int hafw_sign_of_life(struct __sk_buff *skb)
{
	struct sign sign;

	// A tagged frame comes again on its VLAN's interface.
	if (skb->protocol != bpf_htons(ETH_P_SIGN) || skb->vlan_present)
		return VERDICT_NEXT;
	if (bpf_skb_load_bytes(skb, 0, &sign, sizeof(sign)) || sign.cluster_id != own.cluster_id)
		return VERDICT_NEXT;
	for (__u32 path = 0; path < PATHS_MAX; path++) {
		if (READ_ONCE(page.paths[path].ifindex) != skb->ifindex)
			continue;
		if (sign.kind == REQUEST && sign.node_id == own.node_id)
			return answer(skb, &sign, path);
		if (sign.kind == ANSWER)
			note_answer(&sign, path);
		break;
	}
	return VERDICT_DROP;
}

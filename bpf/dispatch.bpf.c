// The director's side of a balanced group: send the packets of handed-off flows to their owners.
//
// The program runs behind the gate of each virtual MAC device. It looks up a packet's tuple among
// the known flows. If the flow has an owner whose deadline has not passed, the frame gets new MAC
// addresses and leaves by a link. Packets of unknown tuples are counted, and busy tuples are
// reported to hafw-syncd. sync/handoff/programs.py has the same layouts for Python.
//
// Never dispatched are SYNs, fragments, packets with IP options or extension headers, and ICMP
// other than echo. Such a TCP packet also stops the dispatch of its flow, because an owner that
// has missed a segment would find all later ones invalid.
#include "handoff.h"
#include "packet.h"

#include <linux/pkt_sched.h>

#define FLOWS_MAX (1 << 17)
#define NODES_MAX 64
#define LINKS_MAX 8
#define LANES     8

#define EXTENSION_HEADERS_MAX 3
#define REPORT_INTERVAL_MAX   65536 // In packets.

// The headers that define these need the C library.
#define ICMP_ECHO           8
#define ICMP_ECHOREPLY      0
#define ICMPV6_ECHO_REQUEST 128
#define ICMPV6_ECHO_REPLY   129

// Why a flow is no longer dispatched.
enum stop_reason { STOP_NONE, STOP_SYN, STOP_UNUSUAL };

// The state of a known flow, for both directions.
struct flow {
	__u32 packets;
	__u8 owner; // A node id. With 0 the director forwards the flow itself.
	__u8 stop_reason;
};

struct owner {
	__u64 deadline_ns; // Frames are sent to this node until this time on CLOCK_MONOTONIC.
	// The first 8 bytes of a frame to this node, which choose the link. A flow keeps to one lane.
	__u64 lanes[LANES] __attribute__((aligned(64)));
};

struct director_page {
	__u32 report_from; // The number of packets from which an unknown tuple is reported.
	__u32 link_ifindex[LINKS_MAX] __attribute__((aligned(64)));
	struct owner owners[NODES_MAX] __attribute__((aligned(1024)));
	struct flow flows[FLOWS_MAX] __attribute__((aligned(16384)));
} page;

struct tuple_counter {
	__u32 packets;
	__u32 report_at; // The tuple is reported again at this number of packets.
	__u8 segment;    // Where the last packet arrived.
};

_Static_assert(sizeof(struct flow) == 8, "SLOT_BYTES");
_Static_assert(sizeof(struct owner) == 128, "OWNER_BYTES");
_Static_assert(sizeof(struct tuple_counter) == 12, "COUNTER_BYTES");

// The known tuples of each family, with the index of their flow in page.flows.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(key_size, IPV4_TUPLE_BYTES);
	__type(value, __u32);
} known4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct tuple);
	__type(value, __u32);
} known6 SEC(".maps");

// The packet counts of the tuples that are not known.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__type(key, struct tuple);
	__type(value, struct tuple_counter);
} young SEC(".maps");

// The unknown tuples that hafw-syncd should consider for a hand-off.
struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__type(value, struct tuple);
} reports SEC(".maps");

// The constants of one virtual MAC device.
const volatile struct {
	__u32 source_tail; // The last four bytes of the device's dispatch address.
	__u8 segment;
	bool dispatches_ipv4;
} device;

// ---- parsing ------------------------------------------------------------------------------------

enum parse_result { PARSED, TRUNCATED, IGNORED };

// What the parser has found out about a packet, besides its tuple.
struct parser {
	void *next; // The next header.
	void *end;
	enum stop_reason stop_reason;
	__u8 family;
};

// The first bytes of an ICMP or ICMPv6 echo message.
struct echo_header {
	union {
		__u8 type;
		__be16 type_and_code;
	};
	__be16 checksum, id;
};

static __always_inline bool has_bytes(const struct parser *parser, __u32 count)
{
	return parser->next + count <= parser->end;
}

static __always_inline bool is_echo(__u8 family, __u8 protocol, const struct echo_header *icmp)
{
	if (family == AF_INET)
		return protocol == IPPROTO_ICMP &&
		       (icmp->type == ICMP_ECHO || icmp->type == ICMP_ECHOREPLY);
	return protocol == IPPROTO_ICMPV6 &&
	       (icmp->type == ICMPV6_ECHO_REQUEST || icmp->type == ICMPV6_ECHO_REPLY);
}

// Complete the tuple from the transport header.
static __always_inline enum parse_result parse_transport(struct parser *parser, struct tuple *tuple,
							  __u8 family, __u8 protocol)
{
	const struct tcphdr *tcp = parser->next;
	const struct echo_header *icmp = parser->next;
	const __be32 *ports = parser->next;

	if (!has_bytes(parser, 8))
		return TRUNCATED;
	if (protocol == IPPROTO_TCP) {
		if (!has_bytes(parser, offsetof(struct tcphdr, window)))
			return TRUNCATED;
		if (tcp->syn)
			parser->stop_reason = STOP_SYN;
		tuple->ports = *ports;
	} else if (parser->stop_reason) {
		return IGNORED;
	} else if (protocol == IPPROTO_UDP) {
		tuple->ports = *ports;
	} else if (is_echo(family, protocol, icmp)) {
		tuple->echo.id = icmp->id;
		tuple->echo.type_and_code = icmp->type_and_code;
	} else {
		return IGNORED;
	}
	tuple->protocol_and_family = bpf_htonl((__u32)protocol << 24 | family << 16);
	parser->family = family;
	return PARSED;
}

static __always_inline enum parse_result parse_ipv4(struct parser *parser, struct tuple *tuple)
{
	const struct iphdr *ip = parser->next;

	if (ip->frag_off & bpf_htons(IP_OFFSET)) // A later fragment has no ports.
		return IGNORED;
	if (ip->frag_off & bpf_htons(IP_MF) || *(__u8 *)ip != IPV4_PLAIN)
		parser->stop_reason = STOP_UNUSUAL;
	tuple->ip4 = (typeof(tuple->ip4)){ .source = ip->saddr, .destination = ip->daddr };
	parser->next += ip->ihl * 4;
	return parse_transport(parser, tuple, AF_INET, ip->protocol);
}

static __always_inline enum parse_result parse_ipv6(struct parser *parser, struct tuple *tuple)
{
	const struct ipv6hdr *ip = parser->next;

	if (!has_bytes(parser, sizeof(*ip)))
		return TRUNCATED;
	tuple->ip6.source = ip->saddr;
	tuple->ip6.destination = ip->daddr;
	parser->next += sizeof(*ip);

	__u8 protocol = ip->nexthdr;

#pragma unroll
	for (int n = 0; n < EXTENSION_HEADERS_MAX; n++) {
		const struct extension_header *header = parser->next;

		if (!has_bytes(parser, 8))
			return TRUNCATED;
		if (protocol == IPPROTO_FRAGMENT) {
			if (header->fragment_offset & bpf_htons(IP6_OFFSET))
				return IGNORED;
			parser->next += 8;
		} else if (protocol == IPPROTO_HOPOPTS || protocol == IPPROTO_ROUTING ||
			   protocol == IPPROTO_DSTOPTS) {
			parser->next += 8 + header->length * 8;
		} else {
			break;
		}
		protocol = header->next_header;
		parser->stop_reason = STOP_UNUSUAL;
	}
	return parse_transport(parser, tuple, AF_INET6, protocol);
}

// Fill in the packet's tuple.
static __always_inline enum parse_result parse(struct __sk_buff *skb, struct parser *parser,
					       struct tuple *tuple)
{
	const struct ethhdr *eth = packet_start(skb);

	*parser = (struct parser){ .next = (void *)(eth + 1), .end = packet_end(skb) };
	if (!has_bytes(parser, sizeof(struct iphdr)))
		return TRUNCATED;
	if (eth->h_proto == bpf_htons(ETH_P_IP) && device.dispatches_ipv4)
		return parse_ipv4(parser, tuple);
	if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		return parse_ipv6(parser, tuple);
	return IGNORED;
}

// ---- actions ------------------------------------------------------------------------------------

// Return the index of a tuple's flow in page.flows, or NULL if the tuple is not known.
static __always_inline __u32 *find_flow(const struct tuple *tuple, __u8 family)
{
	if (family == AF_INET)
		return bpf_map_lookup_elem(&known4, tuple);

	__u32 *index = bpf_map_lookup_elem(&known6, tuple);

	// The kernel inlines a lookup only if the call always has the same map, which saves 10 ns.
	// This no-op keeps the compiler from merging the two calls. The verifier removes it.
	asm volatile("goto +0");
	return index;
}

// Count a packet of an unknown tuple. Report the tuple each time its count has grown by half.
static __always_inline void count_unknown(const struct tuple *tuple)
{
	struct tuple_counter *counter = bpf_map_lookup_elem(&young, tuple);

	if (!counter) {
		struct tuple_counter zero;

		__builtin_memset(&zero, 0, sizeof(zero));
		bpf_map_update_elem(&young, tuple, &zero, BPF_ANY);
		counter = bpf_map_lookup_elem(&young, tuple);
		if (!counter)
			return;
	}

	__u32 packets = ++counter->packets;

	counter->segment = device.segment;
	if (packets < page.report_from || packets < counter->report_at)
		return;
	counter->report_at = packets + min(packets / 2, REPORT_INTERVAL_MAX);
	bpf_map_push_elem(&reports, tuple, 0);
}

// Give the frame the MAC addresses of a lane, and send it over that lane's link.
static __always_inline int send_to_owner(struct __sk_buff *skb, __u64 lane)
{
	union {
		struct {
			__u64 lane;
			__u32 source_tail;
		};
		struct {
			__u8 destination[ETH_ALEN];
			struct dispatch_address source;
		};
	} macs;

	macs.lane = lane;
	macs.source_tail = device.source_tail;
	if (bpf_skb_store_bytes(skb, 0, &macs, 2 * ETH_ALEN, 0))
		return VERDICT_DROP;
	// This is the last band of a queue with bands. Heartbeats and deltas use the first.
	skb->priority = TC_PRIO_BULK;
	return bpf_redirect(page.link_ifindex[(macs.source.link & LINK_MASK) >> LINK_SHIFT], 0);
}

// Count a packet of a known flow, and dispatch it if the flow has an owner that is still valid.
static __always_inline int handle_known(struct __sk_buff *skb, __u32 index, enum stop_reason stop)
{
	struct flow *flow = &page.flows[index % FLOWS_MAX];

	flow->packets++; // This is not atomic: a lost count is cheaper than a lock.
	if (stop) {
		flow->stop_reason = stop;
		return VERDICT_NEXT;
	}

	__u8 node = READ_ONCE(flow->owner);

	if (!node || flow->stop_reason)
		return VERDICT_NEXT;

	struct owner *owner = &page.owners[node % NODES_MAX];
	__u64 now_ns = bpf_ktime_get_coarse_ns();

	if (now_ns >= READ_ONCE(owner->deadline_ns))
		return VERDICT_NEXT;
	return send_to_owner(skb, READ_ONCE(owner->lanes[index % LANES]));
}

SEC("tc")
int hafw_dispatch_frame(struct __sk_buff *skb)
{
	struct parser parser;
	struct tuple tuple;

	if (skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return VERDICT_NEXT;

	enum parse_result result = parse(skb, &parser, &tuple);

	if (result == TRUNCATED) {
		// Some drivers leave the headers in pages, where a program cannot read them.
		bpf_skb_pull_data(skb, min(skb->len, HEADER_BYTES_MAX));
		result = parse(skb, &parser, &tuple);
	}
	if (result != PARSED)
		return VERDICT_NEXT;

	__u32 *index = find_flow(&tuple, parser.family);

	if (index)
		return handle_known(skb, *index, parser.stop_reason);
	if (!parser.stop_reason)
		count_unknown(&tuple);
	return VERDICT_NEXT;
}

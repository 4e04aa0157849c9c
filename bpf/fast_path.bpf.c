// The fast path: forward the packets of established TCP and UDP flows at tc ingress.
//
// The programs know no rule, route or neighbour. They cache what the kernel did to one packet of a
// flow, and repeat that for a few seconds. docs/internals/fast-path.md describes the whole.
//
//   hafw_fast_forward   tc ingress, behind the gate: forwards, or tags the packet for the others
//   hafw_fast_learn     tc egress of the segments: caches what happened to a tagged packet
//   hafw_fast_windows   netfilter, before conntrack: checks the TCP windows of slow packets
//   hafw_fast_review    run by hafw-syncd: compares flows with their conntrack entries
//   hafw_fast_counts    run by hafw-acctd and hafwctl: reports the packets that conntrack missed
//
// sync/fastpath/programs.py has the same layouts for Python.
#include "conntrack.h"
#include "tcp_window.h"

#include <linux/udp.h>

#define CPUS              64 // Further CPUs share the counters of these.
#define REVIEW_TUPLES_MAX 256
#define FILTER_BITS       15 // A larger filter loses its gain to misses in the CPU's cache.
#define FILTER_STUCK      0xfU
#define FILTER_TRIES      4
#define GROUP_SHIFT       28 // The place of the group's index in the ct mark.

// hafw-syncd sets this flag together with BE_LIBERAL on both sides of a TCP entry. It says that the
// entry's windows are out of date, and that the fast path checks them. The kernel gives the bit no
// meaning there, and clears it when a new handshake reuses the entry.
#define TCP_FLAG_OFFLOADED 0x40

// The tag in skb->tc_index. Its lowest four bits stay 0, because the qdisc gred reads them.
#define TAG_LEARN            0x8000 // hafw_fast_learn must look at this packet.
#define TAG_UNKNOWN_TCP      0x4000 // This segment is not of an offloaded flow.
#define TAG_ORDINARY         0x2000 // What happens to this packet may be cached.
#define TAG_GENERATION_SHIFT 4
#define TAG_GENERATION_MASK  0x1ff0

// The lowest bits of a decision's expiry count its changes. The count is odd during a change.
#define SEQUENCE_MASK    0xffffULL
#define COPIED_WORDS_MAX 5 // clang unrolls only a loop with a constant bound.

#define PADDED_FRAME_BYTES    64
#define FULL_SEGMENT_BYTES    1200 // A payload of this size is probably followed by more.
#define EXTENSION_HEADERS_MAX 16
#define DSCP_MASK             0xfc
#define GIB_SHIFT             30
#define GOLDEN_RATIO          0x9e3779b97f4a7c15ULL // The factor of Fibonacci hashing.

// The windows of a TCP flow's original and reply direction. Each segment needs both.
struct windows {
	struct tcp_side sides[2];
	bool has_exact_reset; // Conntrack has been given such a RST since the last review.
	bool is_in_doubt;     // It has been given a SYN or an inexact RST, and must see what follows.
	bool has_drifted;     // It has forgotten the ACKs, and would take any RST for an exact one.
};

// What the slow path did to a packet. It is valid only in this generation.
struct decision {
	__u32 generation;
	__u32 in_ifindex, out_ifindex;
	__u32 mark, priority;
	__u32 macs[3];
	__u16 size_max; // The largest IP packet that has passed, which stands in for the MTU.
	__u16 address_diff, port_diff; // What the translation adds to a checksum.
	__u8 dscp;
} __attribute__((aligned(8)));

// One direction of a flow. Its key is the tuple with which the direction's packets arrive.
// With an IPv6 key, a map element fills 256 bytes. Another member would double its memory.
struct direction {
	// These share a cache line with the key, so the lookup of the windows can start early.
	struct tuple peer; // The other direction's key: the inverse of the translation.
	__u8 is_reply;
	bool is_offloaded; // TCP only: the conntrack entry has TCP_FLAG_OFFLOADED.
	bool is_active;    // A packet has passed since the last review.

	// Only the reply direction has the windows, because downloads have most of the packets.
	struct windows windows;

	// Use these through read_decision and write_decision.
	__u64 until_ns; // The decision's expiry, with its sequence counter in SEQUENCE_MASK.
	struct decision decision;

	__u64 packets, bytes; // What went fast, and has not been given to accounting.
};

// A consistent copy of what a direction needs to forward a packet.
struct cached {
	__u64 until_ns;
	struct decision decision;
	struct tuple peer;
};

enum report_kind {
	REPORT_OFFLOAD, // Set TCP_FLAG_OFFLOADED.
	REPORT_DRIFT,   // Make conntrack forget the ACKs that it has seen.
	REPORT_RESET,   // Review the flow, to see whether conntrack has accepted an exact RST.
	REPORT_ORPHAN,  // The entry has TCP_FLAG_OFFLOADED, but the flow is not known here.
	REPORT_REUSED,  // A new handshake has reused the entry, which leaves one side liberal.
	REPORT_CLOSE,   // Close the entry.
};

struct report {
	struct tuple tuple; // Of either direction.
	__u32 kind;
};

// The packets and bytes of a flow's original and reply direction.
struct counts {
	__u64 packets[2], bytes[2];
};

struct cpu_counters {
	__u64 fast, slow;
} __attribute__((aligned(64)));

struct fast_page {
	// hafw-syncd writes these. Times are on CLOCK_MONOTONIC.
	__u64 deadline_ns; // After this time all packets take the slow path.
	__u64 life_ns;     // How long a cached decision is used.
	__u32 generation;
	__u32 groups;                 // One bit for the index of each group whose flows may be cached.
	__u32 udp_sample, tcp_sample; // An unknown flow is cached if a random number has none of these bits.
	__u32 udp_timeout_ms, tcp_timeout_ms, unacknowledged_timeout_ms;
	__u32 keeps_counts; // Counts are saved in the map `counts`, for accounting.
	__u32 is_draining;  // A review gives the flow back to conntrack.

	// The programs write these.
	__u64 created __attribute__((aligned(64)));
	__u64 released, no_room, invalid;
	__u64 is_waiting; // hafw-syncd sets this to be woken by the next report, which clears it.
	struct cpu_counters cpus[CPUS] __attribute__((aligned(128)));

	// The input of hafw_fast_review: packed tuples of one family, and where the next one starts.
	__u32 review_offset;
	__u8 review_tuples[(REVIEW_TUPLES_MAX + 1) * sizeof(struct tuple)] __attribute__((aligned(64)));

	// The number of tuples in the maps for each value of a cheap hash, in four bits each. A tuple
	// is counted before it is added and until it has been deleted, so a 0 saves the lookup.
	__u32 filter[(1 << FILTER_BITS) / 8];
} page;

_Static_assert(sizeof(struct direction) == 160, "DIRECTION_BYTES");
_Static_assert(offsetof(struct direction, is_reply) == 40, "_IS_REPLY_OFFSET");
_Static_assert(offsetof(struct direction, windows.sides[0].has_closed) == 66, "_HAS_CLOSED_OFFSETS");
_Static_assert(offsetof(struct direction, windows.sides[1].has_closed) == 90, "_HAS_CLOSED_OFFSETS");
_Static_assert(sizeof(struct decision) == 8 * COPIED_WORDS_MAX, "copy_words");
_Static_assert(offsetof(struct direction, peer) == 0, "_PEER_OFFSET");
_Static_assert(sizeof(struct report) == 48, "REPORT_BYTES");
_Static_assert(offsetof(struct fast_page, review_tuples) == 4288, "REVIEW_TUPLES");
_Static_assert(sizeof(page.filter) == 16384, "FILTER_BYTES");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(key_size, IPV4_TUPLE_BYTES);
	__type(value, struct direction);
} flows4 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct tuple);
	__type(value, struct direction);
} flows6 SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__type(value, struct report);
} reports SEC(".maps");

// A queue cannot be polled. A ring with the reports themselves would wake hafw-syncd for each one.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
} wakeups SEC(".maps");

// The counts that accounting has yet to fetch, by original tuple. This map outlives hafw-syncd.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__type(key, struct tuple);
	__type(value, struct counts);
} counts SEC(".maps");

// ---- tuples and flows ---------------------------------------------------------------------------

static __always_inline __be32 protocol_and_family(__u8 protocol, bool ipv6)
{
	return bpf_htonl((__u32)protocol << 24 | (ipv6 ? AF_INET6 : AF_INET) << 16);
}

static __always_inline int address_words(bool ipv6)
{
	return ipv6 ? 4 : 1;
}

static __always_inline __be32 swap_ports(__be32 ports)
{
	return ports << 16 | ports >> 16;
}

static __always_inline bool are_equal(const struct tuple *a, const struct tuple *b)
{
	const __u64 *x = (const void *)a, *y = (const void *)b;

	return !((x[0] ^ y[0]) | (x[1] ^ y[1]) | (x[2] ^ y[2]) | (x[3] ^ y[3]) | (x[4] ^ y[4]));
}

static __always_inline bool are_inverse(const struct tuple *a, const struct tuple *b, bool ipv6)
{
	int words = address_words(ipv6);
	__u32 difference = a->ports ^ swap_ports(b->ports);

#pragma unroll
	for (int n = 0; n < words; n++)
		difference |= (a->words[n] ^ b->words[words + n]) | (a->words[words + n] ^ b->words[n]);
	return !difference;
}

static __always_inline void *flows_of(bool ipv6)
{
	return ipv6 ? (void *)&flows6 : (void *)&flows4;
}

static __always_inline struct direction *find(const struct tuple *tuple, bool ipv6)
{
	return bpf_map_lookup_elem(flows_of(ipv6), tuple);
}

static __always_inline void count(__u64 *counter)
{
	__sync_fetch_and_add(counter, 1);
}

// Return a value, and leave 0 in its place.
static __always_inline __u64 take(__u64 *value)
{
	return __sync_lock_test_and_set(value, 0);
}

// Return the index of the filter's counter that includes this tuple.
static __always_inline __u64 filter_index(const struct tuple *tuple, bool ipv6)
{
	__u32 addresses = ipv6 ? tuple->words[3] ^ tuple->words[7] : tuple->words[0] ^ tuple->words[1];

	return ((__u64)addresses << 32 | tuple->ports) * GOLDEN_RATIO >> (64 - FILTER_BITS);
}

// Return false only if the tuple is in no map.
static __always_inline bool may_be_known(const struct tuple *tuple, bool ipv6)
{
	__u64 index = filter_index(tuple, ipv6);

	return READ_ONCE(page.filter[index / 8]) >> index % 8 * 4 & FILTER_STUCK;
}

// Look up a tuple that is often unknown.
static __always_inline struct direction *find_filtered(const struct tuple *tuple, bool ipv6)
{
	return may_be_known(tuple, ipv6) ? find(tuple, ipv6) : NULL;
}

// Add 1 or -1 to a tuple's counter in the filter. A counter that cannot stay exact gets stuck at its
// highest value, which only costs lookups.
static __noinline void adjust_filter(const struct tuple *tuple, __u32 change)
{
	__u64 index = filter_index(tuple, is_ipv6(tuple));
	__u32 *word = &page.filter[index / 8], shift = index % 8 * 4;

	for (int n = 0; n < FILTER_TRIES; n++) {
		__u32 before = READ_ONCE(*word);

		if ((before >> shift & FILTER_STUCK) == FILTER_STUCK ||
		    __sync_val_compare_and_swap(word, before, before + (change << shift)) == before)
			return;
	}
	__sync_fetch_and_or(word, FILTER_STUCK << shift);
}

// Return the windows of a TCP flow. Return NULL for UDP, and if the reply direction is gone.
static __always_inline struct windows *find_windows(const struct tuple *tuple, struct direction *self,
						    bool ipv6)
{
	if (protocol_of(tuple) != IPPROTO_TCP)
		return NULL;
	if (self->is_reply)
		return &self->windows;

	struct direction *reply = find(&self->peer, ipv6);

	return reply && reply->is_reply && are_equal(&reply->peer, tuple) ? &reply->windows : NULL;
}

static __always_inline struct tcp_side *own_side(struct windows *windows, const struct direction *self)
{
	return &windows->sides[self->is_reply & 1];
}

static __always_inline struct tcp_side *other_side(struct windows *windows, const struct direction *self)
{
	return &windows->sides[~self->is_reply & 1];
}

static __noinline bool send_report(const struct tuple *tuple, enum report_kind kind)
{
	struct report report;

	__builtin_memset(&report, 0, sizeof(report));
	report.tuple = *tuple;
	report.kind = kind;
	if (bpf_map_push_elem(&reports, &report, 0))
		return false;
	if (take(&page.is_waiting))
		bpf_ringbuf_output(&wakeups, &report.kind, sizeof(report.kind), BPF_RB_FORCE_WAKEUP);
	return true;
}

// Move a direction's counts to the map `counts`.
static __noinline void save_counts(const struct tuple *tuple, struct direction *self)
{
	const struct tuple *original = self->is_reply ? &self->peer : tuple;
	struct counts zero = {}, *saved;

	if (!page.keeps_counts || !self->bytes)
		return;
	bpf_map_update_elem(&counts, original, &zero, BPF_NOEXIST);
	saved = bpf_map_lookup_elem(&counts, original);
	if (!saved)
		return;

	int side = self->is_reply & 1;

	__sync_fetch_and_add(&saved->packets[side], take(&self->packets));
	__sync_fetch_and_add(&saved->bytes[side], take(&self->bytes));
}

static __noinline void delete_direction(const struct tuple *tuple)
{
	// This is a copy, because another CPU may reuse a deleted map element at once.
	struct tuple key = *tuple;
	bool ipv6 = is_ipv6(&key);

	if (bpf_map_delete_elem(flows_of(ipv6), &key))
		return;
	adjust_filter(&key, -1);
	count(&page.released);
}

// Forget both directions of a flow.
static __noinline void release(const struct tuple *tuple, struct direction *self)
{
	bool ipv6 = is_ipv6(tuple);
	struct direction *peer = find(&self->peer, ipv6);

	save_counts(tuple, self);
	if (peer && are_equal(&peer->peer, tuple)) {
		save_counts(&self->peer, peer);
		delete_direction(&self->peer);
	}
	delete_direction(tuple);
}

static __always_inline bool entry_is_offloaded(const struct nf_conn *ct)
{
	return TCP_SEEN(ct, false, flags) & TCP_SEEN(ct, true, flags) & TCP_FLAG_OFFLOADED;
}

static __always_inline bool last_accepted_reset(const struct nf_conn *ct)
{
	return BPF_CORE_READ(ct, proto.tcp.last_index) == TCP_RST_SET;
}

// ---- cached decisions ---------------------------------------------------------------------------

// Return a pointer through which no load can happen before those that gave `loaded`.
//
// BPF has no read barrier before Linux 6.15, and an atomic operation would cost each packet a locked
// instruction. But every CPU keeps a load behind those on which its address depends, and the JIT
// compilers do not optimize. The assembly hides from clang that the address stays the same.
static __always_inline const struct direction *after_loads(const struct direction *self, __u64 loaded)
{
	asm volatile("%1 &= 0; %0 += %1" : "+r"(self), "+r"(loaded));
	return self;
}

// Copy words with one load each, and return a value that depends on all of them.
static __always_inline __u64 copy_words(void *to, const void *from, int bytes)
{
	__u64 loaded = 0;

#pragma unroll
	for (int n = 0; n < COPIED_WORDS_MAX; n++) {
		if (n >= bytes / 8)
			break;

		__u64 word = READ_ONCE(((const __u64 *)from)[n]);

		((__u64 *)to)[n] = word;
		loaded |= word;
	}
	return loaded;
}

// Copy a direction's decision. Return false if it has expired, or if another CPU is changing it.
static __always_inline bool read_decision(const struct direction *self, struct cached *copy,
					  __u64 now_ns, bool ipv6)
{
	copy->until_ns = READ_ONCE(self->until_ns);
	if (now_ns >= copy->until_ns)
		return false;
	self = after_loads(self, copy->until_ns);

	// The peer changes too if the flow is released, and another one gets its map element.
	__u64 loaded = copy_words(&copy->peer, &self->peer, ipv6 ? sizeof(self->peer) : IPV4_TUPLE_BYTES);

	loaded |= copy_words(&copy->decision, &self->decision, sizeof(self->decision));
	self = after_loads(self, loaded);
	return READ_ONCE(self->until_ns) == copy->until_ns;
}

// Store a decision, unless another CPU has begun to do so since read_decision made this copy.
// Both atomic operations are full barriers.
static __always_inline void write_decision(struct direction *self, const struct cached *copy,
					   __u64 until_ns)
{
	__u64 seen = copy->until_ns;
	__u64 changing = (seen + 1) & SEQUENCE_MASK; // As an expiry, this is long past.

	if (seen & 1 || __sync_val_compare_and_swap(&self->until_ns, seen, changing) != seen)
		return;
	self->decision = copy->decision;
	__sync_lock_test_and_set(&self->until_ns, (until_ns & ~SEQUENCE_MASK) | ((seen + 2) & SEQUENCE_MASK));
}

// ---- parsing ------------------------------------------------------------------------------------

// What the parser has found in a frame, besides its tuple.
struct packet {
	__u32 length;       // Of the IP packet.
	__u32 header_bytes; // The IP header and the transport header.
	struct segment segment;
	__u8 dscp;
	bool is_tcp;
	bool is_last_hop;
};

static __always_inline int ip_header_bytes(bool ipv6)
{
	return ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

static __always_inline __u16 fold(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return sum + (sum >> 16);
}

static __always_inline void read_segment(struct segment *segment, const struct tcphdr *tcp,
					 __u32 payload_bytes)
{
	segment->seq = bpf_ntohl(tcp->seq);
	segment->ack = bpf_ntohl(tcp->ack_seq);
	segment->window = bpf_ntohs(tcp->window);
	segment->flags = ((const __u8 *)tcp)[13] & TCP_CONTROL_FLAGS;
	segment->payload_bytes = payload_bytes;
}

// Parse a TCP or UDP frame without IP options, extension headers or fragmentation. Return false for
// any other frame, and for those that the kernel would drop as malformed.
static __always_inline bool parse(struct __sk_buff *skb, bool ipv6, struct tuple *tuple,
				  struct packet *packet)
{
	int transport_at = ETH_HLEN + ip_header_bytes(ipv6);
	__u8 protocol;

	// Some drivers leave the headers in pages, where a program cannot read them.
	if (packet_start(skb) + transport_at + sizeof(struct tcphdr) > packet_end(skb))
		bpf_skb_pull_data(skb, min(skb->len, HEADER_BYTES_MAX));

	void *start = packet_start(skb), *end = packet_end(skb), *transport = start + transport_at;

	if (transport + sizeof(struct udphdr) > end)
		return false;
	if (ipv6) {
		const struct ipv6hdr *ip = start + ETH_HLEN;

		if (ip->version != 6)
			return false;
		protocol = ip->nexthdr;
		packet->length = sizeof(*ip) + bpf_ntohs(ip->payload_len);
		packet->dscp = bpf_ntohs(*(const __be16 *)ip) >> 4 & DSCP_MASK;
		packet->is_last_hop = ip->hop_limit <= 1;
		tuple->ip6.source = ip->saddr;
		tuple->ip6.destination = ip->daddr;
	} else {
		const struct iphdr *ip = start + ETH_HLEN;
		const __u32 *words = (const void *)ip;

		if (*(const __u8 *)ip != IPV4_PLAIN || ip->frag_off & bpf_htons(IP_MF | IP_OFFSET) ||
		    fold((__u64)words[0] + words[1] + words[2] + words[3] + words[4]) != 0xffff)
			return false;
		protocol = ip->protocol;
		packet->length = bpf_ntohs(ip->tot_len);
		packet->dscp = ip->tos & DSCP_MASK;
		packet->is_last_hop = ip->ttl <= 1;
		tuple->ip4 = (typeof(tuple->ip4)){ .source = ip->saddr, .destination = ip->daddr };
	}
	tuple->protocol_and_family = protocol_and_family(protocol, ipv6);
	tuple->ports = *(const __be32 *)transport;
	packet->is_tcp = protocol == IPPROTO_TCP;
	if (packet->is_tcp) {
		const struct tcphdr *tcp = transport;

		if ((void *)(tcp + 1) > end || tcp->doff < 5)
			return false;
		packet->header_bytes = ip_header_bytes(ipv6) + tcp->doff * 4;
		read_segment(&packet->segment, tcp, packet->length - packet->header_bytes);
	} else {
		const struct udphdr *udp = transport;

		if (protocol != IPPROTO_UDP ||
		    bpf_ntohs(udp->len) != packet->length - ip_header_bytes(ipv6))
			return false;
		packet->header_bytes = ip_header_bytes(ipv6) + sizeof(*udp);
	}

	__u32 frame_bytes = ETH_HLEN + packet->length;

	return packet->length >= packet->header_bytes && skb->len >= frame_bytes &&
	       (skb->len == frame_bytes || skb->len <= PADDED_FRAME_BYTES);
}

// Return the size of the IP packets that a frame becomes on the wire.
static __always_inline __u32 wire_bytes(const struct __sk_buff *skb, const struct packet *packet)
{
	return skb->gso_size ? packet->header_bytes + skb->gso_size : packet->length;
}

// ---- forwarding ---------------------------------------------------------------------------------

// Report a flow each time its ACKs enter another GiB. After 2 GiB, conntrack would take a true RST
// for an old one, because it compares it with the last ACK that it has seen.
static __always_inline void report_drift(const struct direction *self, struct windows *windows,
					 __u32 earlier_ack, __u32 ack)
{
	if ((ack ^ earlier_ack) >> GIB_SHIFT && self->is_offloaded) {
		windows->has_drifted = true;
		send_report(&self->peer, REPORT_DRIFT);
	}
}

static __always_inline int take_slow_path(struct __sk_buff *skb, __u16 tag)
{
	skb->tc_index = tag;
	page.cpus[bpf_get_smp_processor_id() % CPUS].slow++;
	return VERDICT_NEXT;
}

static __always_inline __u16 generation_tag(void)
{
	return READ_ONCE(page.generation) << TAG_GENERATION_SHIFT & TAG_GENERATION_MASK;
}

// Return whether a packet has nothing but its tuple, interface, DSCP and size that could affect its
// way. Only such a packet may go fast, and only such a packet may be learned from.
static __always_inline bool is_ordinary(struct __sk_buff *skb, const struct packet *packet)
{
	const struct sk_buff *kernel_skb = bpf_cast_to_kern_ctx(skb);

	// IPsec policies tell a decrypted packet from cleartext with the same tuple.
	if (bpf_core_field_exists(kernel_skb->active_extensions) && kernel_skb->active_extensions)
		return false;
	// Earlier hooks may have set these. The gate marks packets during a handover.
	// A provider's line also has the program that sets OPEN_MARK, which the ruleset removes again.
	if ((skb->mark && skb->mark != OPEN_MARK) || skb->priority || kernel_skb->_nfct)
		return false;
	return !packet->is_last_hop && (!packet->is_tcp || packet->segment.flags == TCP_ACK);
}

// Return the tag that shows a packet to hafw_fast_learn, or 0 while nothing may be cached.
static __always_inline __u16 learn_tag(struct __sk_buff *skb, const struct packet *packet)
{
	if (!READ_ONCE(page.groups))
		return 0;
	return TAG_LEARN | generation_tag() | (is_ordinary(skb, packet) ? TAG_ORDINARY : 0);
}

// Draw whether to learn from a packet of an unknown flow. Only a flow with many more packets repays
// the cache's cost. A short segment therefore has a quarter of a full one's chance, and an empty
// one, such as the end of a handshake, has a 64th.
static __always_inline bool is_sampled(const struct packet *packet)
{
	__u32 mask = packet->is_tcp ? page.tcp_sample : page.udp_sample;

	if (packet->is_tcp && packet->segment.payload_bytes < FULL_SEGMENT_BYTES)
		mask |= mask << 2;
	if (packet->is_tcp && !packet->segment.payload_bytes)
		mask |= mask << 4;
	return !(bpf_get_prandom_u32() & mask);
}

// Forget an offloaded TCP flow if its conntrack entry has been deleted, replaced or reused.
static __noinline void release_if_replaced(struct __sk_buff *skb, const struct tuple *tuple,
					   struct direction *self)
{
	struct nf_conn *ct = find_entry(skb, tuple);
	bool is_current = ct && entry_is_offloaded(ct);

	if (ct)
		bpf_ct_release(ct);
	if (!is_current)
		release(tuple, self);
}

// Copy the cached decision, and return whether it applies to an ordinary packet.
static __always_inline bool is_cached(const struct __sk_buff *skb, const struct direction *self,
				      const struct packet *packet, struct cached *copy, bool ipv6)
{
	const struct decision *decision = &copy->decision;
	__u64 now_ns = bpf_ktime_get_coarse_ns();

	return read_decision(self, copy, now_ns, ipv6) && now_ns < READ_ONCE(page.deadline_ns) &&
	       decision->generation == READ_ONCE(page.generation) &&
	       decision->in_ifindex == skb->ifindex && packet->dscp == decision->dscp &&
	       wire_bytes(skb, packet) <= decision->size_max;
}

// Check and record a TCP segment. Return whether it may bypass conntrack.
static __always_inline bool may_bypass(struct direction *self, struct windows *windows,
				       const struct segment *segment)
{
	if (!windows || windows->is_in_doubt)
		return false;

	struct tcp_side *own = own_side(windows, self), *other = other_side(windows, self);
	__u32 earlier_ack = own->ack;

	if (own->has_closed || other->has_closed || track_ack(own, other, segment) != IN_WINDOW)
		return false;
	report_drift(self, windows, earlier_ack, own->ack);
	return true;
}

// Translate a frame, decrement its TTL, give it the cached MAC addresses, and send it.
static __always_inline int send_cached(struct __sk_buff *skb, struct direction *self,
				       const struct cached *copy, const struct packet *packet, bool ipv6)
{
	const struct decision *decision = &copy->decision;
	int words = address_words(ipv6), transport_at = ETH_HLEN + ip_header_bytes(ipv6);
	void *start = packet_start(skb);
	struct iphdr *ip4 = start + ETH_HLEN;
	struct ipv6hdr *ip6 = start + ETH_HLEN;
	__be32 *addresses = start + transport_at - 8 * words, *ports = start + transport_at;
	__u32 address_diff = decision->address_diff, port_diff = decision->port_diff;

	if ((void *)(ports + 1) > packet_end(skb))
		return VERDICT_DROP; // Not reached: the frame has been parsed.
	__builtin_memcpy(start, decision->macs, sizeof(decision->macs));
#pragma unroll
	for (int n = 0; n < words; n++) {
		addresses[n] = copy->peer.words[words + n];
		addresses[words + n] = copy->peer.words[n];
	}
	*ports = swap_ports(copy->peer.ports);
	if (ipv6) {
		ip6->hop_limit--;
		// The driver's sum over the packet must follow. bpf_l4_csum_replace subtracts the
		// difference of the addresses from it, as if an IPv4 header checksum had changed too.
		bpf_csum_update(skb, address_diff + (__u16)~bpf_htons(1));
	} else {
		ip4->ttl--;
		ip4->check = ~fold((__u16)~ip4->check + address_diff + (__u16)~bpf_htons(0x100));
	}

	__u32 check_at = transport_at + (packet->is_tcp ? offsetof(struct tcphdr, check) :
							  offsetof(struct udphdr, check));
	__u64 flags = packet->is_tcp ? 0 : BPF_F_MARK_MANGLED_0;

	if (address_diff)
		bpf_l4_csum_replace(skb, check_at, 0, address_diff, flags | BPF_F_PSEUDO_HDR);
	if (port_diff)
		bpf_l4_csum_replace(skb, check_at, 0, port_diff, flags);
	skb->mark = decision->mark;
	skb->priority = decision->priority;
	skb->tc_index = 0;
	if (page.keeps_counts) {
		count(&self->packets);
		__sync_fetch_and_add(&self->bytes, packet->length);
	} else {
		// Only accounting resets the counters, and a direction's packets arrive on one CPU.
		self->packets++;
		self->bytes += packet->length;
	}
	self->is_active = true;
	page.cpus[bpf_get_smp_processor_id() % CPUS].fast++;
	return bpf_redirect(decision->out_ifindex, 0);
}

static __always_inline int forward(struct __sk_buff *skb, bool ipv6)
{
	struct tuple tuple;
	struct packet packet = {};

	if (!parse(skb, ipv6, &tuple, &packet))
		return take_slow_path(skb, 0);

	struct direction *self = find_filtered(&tuple, ipv6);

	if (!self) {
		__u16 tag = is_sampled(&packet) ? learn_tag(skb, &packet) : 0;

		return take_slow_path(skb, tag | (packet.is_tcp ? TAG_UNKNOWN_TCP : 0));
	}
	if (packet.is_tcp && !self->is_offloaded)
		return take_slow_path(skb, packet.segment.flags & TCP_SYN ? learn_tag(skb, &packet) : 0);

	struct windows *windows = find_windows(&tuple, self, ipv6);
	struct cached copy;

	if (is_ordinary(skb, &packet) && is_cached(skb, self, &packet, &copy, ipv6) &&
	    (!packet.is_tcp || may_bypass(self, windows, &packet.segment)))
		return send_cached(skb, self, &copy, &packet, ipv6);
	if (packet.is_tcp)
		release_if_replaced(skb, &tuple, self);
	return take_slow_path(skb, learn_tag(skb, &packet));
}

SEC("tc")
int hafw_fast_forward(struct __sk_buff *skb)
{
	if (skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return VERDICT_NEXT;
	if (skb->protocol == bpf_htons(ETH_P_IP))
		return forward(skb, false);
	if (skb->protocol == bpf_htons(ETH_P_IPV6))
		return forward(skb, true);
	return VERDICT_NEXT;
}

// ---- learning -----------------------------------------------------------------------------------

// Return whether a flow's packets go to the inspection engine, as `hafw.base.flow.is_inspected` does.
static __always_inline bool is_inspected(const struct nf_conn *ct)
{
	__u32 mark = BPF_CORE_READ(ct, mark);

	return ((mark >> 16 ^ mark >> 22) & 0x3e) == 30;
}

// Return whether a flow may be cached at all.
static __always_inline bool is_eligible(const struct nf_conn *ct)
{
	unsigned long wanted = IPS_CONFIRMED | IPS_ASSURED;
	unsigned long unwanted = IPS_SEQ_ADJUST | IPS_DYING | IPS_FIXED_TIMEOUT | IPS_OFFLOAD;

	return (BPF_CORE_READ(ct, status) & (wanted | unwanted)) == wanted &&
	       READ_ONCE(page.groups) >> (BPF_CORE_READ(ct, mark) >> GROUP_SHIFT) & 1 &&
	       !has_helper(ct) && !has_zone(ct) && !is_inspected(ct);
}

// Return whether a TCP entry is open and strict, and knows the windows of both sides.
static __always_inline bool has_exact_windows(const struct nf_conn *ct)
{
	__u8 original = TCP_SEEN(ct, false, flags), reply = TCP_SEEN(ct, true, flags);

	return BPF_CORE_READ(ct, proto.tcp.state) == TCP_CONNTRACK_ESTABLISHED &&
	       original & reply & IP_CT_TCP_FLAG_MAXACK_SET &&
	       !((original | reply) & IP_CT_TCP_FLAG_BE_LIBERAL);
}

static __noinline void read_windows(struct tcp_side *side, const struct nf_conn *ct, bool is_reply)
{
	side->end = TCP_SEEN(ct, is_reply, td_end);
	side->ack = TCP_SEEN(ct, is_reply, td_maxack);
	side->edge = TCP_SEEN(ct, !is_reply, td_maxend);
	side->widest = TCP_SEEN(ct, is_reply, td_maxwin);
	side->scale = TCP_SEEN(ct, is_reply, td_scale);
}

static __noinline long add_direction(const struct tuple *tuple, const struct tuple *peer,
				     const struct nf_conn *ct, bool is_reply)
{
	struct direction direction;

	__builtin_memset(&direction, 0, sizeof(direction));
	direction.is_reply = is_reply;
	direction.peer = *peer;
	if (is_reply && protocol_of(tuple) == IPPROTO_TCP) {
		read_windows(&direction.windows.sides[0], ct, false);
		read_windows(&direction.windows.sides[1], ct, true);
	}
	adjust_filter(tuple, 1);

	long error = bpf_map_update_elem(flows_of(is_ipv6(tuple)), tuple, &direction, BPF_NOEXIST);

	if (error)
		adjust_filter(tuple, -1);
	else
		count(&page.created);
	return error;
}

// Add both directions of a flow, and ask hafw-syncd to offload it if it is TCP.
static __always_inline void add_flow(const struct tuple *original, const struct tuple *reply,
				     const struct nf_conn *ct, bool ipv6)
{
	bool is_tcp = protocol_of(original) == IPPROTO_TCP;
	struct direction *earlier = find(original, ipv6);

	if (earlier && are_equal(&earlier->peer, reply))
		return; // Another CPU is adding the flow.
	if (earlier)
		release(original, earlier);
	if ((earlier = find(reply, ipv6)))
		release(reply, earlier);
	if (add_direction(original, reply, ct, false)) {
		count(&page.no_room);
	} else if (add_direction(reply, original, ct, true) ||
		   (is_tcp && !send_report(original, REPORT_OFFLOAD))) {
		count(&page.no_room);
		if ((earlier = find(original, ipv6)))
			release(original, earlier);
	}
}

// Cache what has happened to a packet that arrived with the tuple `before`.
static __always_inline void remember(struct __sk_buff *skb, struct direction *self,
				     struct tuple *before, struct tuple *after,
				     const struct packet *packet, __u32 generation, bool ipv6)
{
	__u64 now_ns = bpf_ktime_get_coarse_ns();
	__u32 size = min(wire_bytes(skb, packet), 0xffff), address_bytes = 8 * address_words(ipv6);
	struct cached copy = {};
	struct decision *decision = &copy.decision;

	if (read_decision(self, &copy, now_ns, ipv6) && decision->generation == generation) {
		if (decision->out_ifindex == skb->ifindex && size > decision->size_max) {
			decision->size_max = size;
			write_decision(self, &copy, copy.until_ns);
		}
		return;
	}
	if (bpf_skb_load_bytes(skb, 0, decision->macs, sizeof(decision->macs)))
		return;
	decision->generation = generation;
	decision->in_ifindex = skb->ingress_ifindex;
	decision->out_ifindex = skb->ifindex;
	decision->mark = skb->mark;
	decision->priority = skb->priority;
	decision->size_max = size;
	decision->dscp = packet->dscp;
	// Both 0 and 0xffff mean that a checksum stays as it is.
	decision->address_diff = fold((__u32)bpf_csum_diff(before->words, address_bytes, after->words, address_bytes, 0)) % 0xffff;
	decision->port_diff = fold((__u64)(__u32)~before->ports + after->ports) % 0xffff;
	write_decision(self, &copy, now_ns + READ_ONCE(page.life_ns));
}

static __always_inline void learn(struct __sk_buff *skb, __u16 tag, __u32 generation, bool ipv6)
{
	const struct sk_buff *kernel_skb = bpf_cast_to_kern_ctx(skb);
	unsigned long tracked = kernel_skb->_nfct, state = tracked & NFCT_INFOMASK;
	const struct nf_conn *ct = (const void *)(tracked & ~NFCT_INFOMASK);
	const struct dst_entry *route = (const void *)(kernel_skb->_skb_refdst & ~SKB_DST_NOREF);
	bool is_reply = state >= IP_CT_IS_REPLY;
	struct tuple before, after, peer;
	struct packet packet = {};

	// A device on top of this one, such as a bridge, may choose another way for the next packet.
	if (!ct || (__u32)BPF_CORE_READ(route, dev, ifindex) != skb->ifindex ||
	    !parse(skb, ipv6, &after, &packet))
		return;
	// The tag stays on a packet that IPsec has put into UDP, or that the card will encrypt.
	if (kernel_skb->inner_network_header > kernel_skb->network_header ||
	    (bpf_core_field_exists(route->xfrm) && BPF_CORE_READ(route, xfrm)))
		return;
	read_tuple(&before, ct, is_reply, &after);
	read_tuple(&peer, ct, !is_reply, &after);
	if (!are_inverse(&after, &peer, ipv6))
		return; // The packet was encapsulated, or changed by something other than NAT.

	struct direction *self = find_filtered(&before, ipv6);
	bool is_established = state == IP_CT_ESTABLISHED || state == IP_CT_ESTABLISHED_REPLY;

	if (self && (!is_established || !are_equal(&self->peer, &peer) ||
		     (packet.is_tcp && packet.segment.flags & TCP_SYN && !entry_is_offloaded(ct)))) {
		// A new flow has the tuple.
		if (self->is_offloaded && is_established)
			send_report(&before, REPORT_REUSED);
		release(&before, self);
		return;
	}
	if (!(tag & TAG_ORDINARY) || !is_established || !is_eligible(ct))
		return;
	if (!self && packet.is_tcp && entry_is_offloaded(ct)) {
		send_report(&before, REPORT_ORPHAN);
	} else if (!self && (!packet.is_tcp || has_exact_windows(ct))) {
		add_flow(is_reply ? &peer : &before, is_reply ? &before : &peer, ct, ipv6);
		self = find(&before, ipv6);
	}
	if (!self)
		return;

	struct windows *windows = find_windows(&before, self, ipv6);

	if (windows && windows->is_in_doubt && !last_accepted_reset(ct))
		windows->is_in_doubt = false;
	remember(skb, self, &before, &after, &packet, generation, ipv6);
}

SEC("tc")
int hafw_fast_learn(struct __sk_buff *skb)
{
	__u16 tag = skb->tc_index;

	if (!(tag & (TAG_LEARN | TAG_UNKNOWN_TCP)))
		return VERDICT_NEXT;
	skb->tc_index = 0;

	__u32 generation = READ_ONCE(page.generation);

	// With another generation in its tag, the packet may have met rules that are gone.
	if (!(tag & TAG_LEARN) || (tag & TAG_GENERATION_MASK) != generation_tag() || skb->vlan_present)
		return VERDICT_NEXT;
	if (skb->protocol == bpf_htons(ETH_P_IP))
		learn(skb, tag, generation, false);
	else if (skb->protocol == bpf_htons(ETH_P_IPV6))
		learn(skb, tag, generation, true);
	return VERDICT_NEXT;
}

// ---- the windows of slow packets ----------------------------------------------------------------

extern int bpf_dynptr_from_skb(struct __sk_buff *, __u64, struct bpf_dynptr *) __ksym;
extern void *bpf_rdonly_cast(const void *, __u32) __ksym;

enum { NOT_TCP = -1, TOO_MANY_HEADERS = -2 };

// Return the offset of the TCP header in an IPv6 packet, or one of the two constants.
static __always_inline int skip_extension_headers(struct bpf_dynptr *bytes, __u8 protocol)
{
	struct extension_header header;
	int offset = sizeof(struct ipv6hdr);

	for (int n = 0; n <= EXTENSION_HEADERS_MAX; n++) {
		if (protocol == IPPROTO_TCP)
			return offset;
		if ((protocol != IPPROTO_HOPOPTS && protocol != IPPROTO_ROUTING &&
		     protocol != IPPROTO_DSTOPTS && protocol != IPPROTO_FRAGMENT && protocol != IPPROTO_AH) ||
		    bpf_dynptr_read(&header, sizeof(header), bytes, offset, 0))
			return NOT_TCP;
		if (protocol == IPPROTO_FRAGMENT && header.fragment_offset & bpf_htons(IP6_OFFSET))
			return NOT_TCP;
		if (protocol == IPPROTO_AH)
			offset += 8 + header.length * 4;
		else
			offset += protocol == IPPROTO_FRAGMENT ? 8 : 8 + header.length * 8;
		protocol = header.next_header;
	}
	return TOO_MANY_HEADERS;
}

// Fill in the addresses of a packet, and return the offset of its TCP header or a constant.
static __always_inline int find_tcp_header(struct bpf_dynptr *bytes, struct tuple *tuple)
{
	union {
		struct iphdr ip4;
		struct ipv6hdr ip6;
	} header;

	// No TCP packet is shorter than an IPv6 header.
	if (bpf_dynptr_read(&header, sizeof(header), bytes, 0, 0))
		return NOT_TCP;
	tuple->protocol_and_family = protocol_and_family(IPPROTO_TCP, header.ip4.version == 6);
	if (header.ip4.version == 6) {
		tuple->ip6.source = header.ip6.saddr;
		tuple->ip6.destination = header.ip6.daddr;
		return skip_extension_headers(bytes, header.ip6.nexthdr);
	}
	tuple->ip4 = (typeof(tuple->ip4)){ .source = header.ip4.saddr, .destination = header.ip4.daddr };
	if (header.ip4.protocol != IPPROTO_TCP || header.ip4.frag_off & bpf_htons(IP_OFFSET))
		return NOT_TCP;
	return header.ip4.ihl * 4;
}

// Return whether UDP follows the IP header. The verifier turns this into plain loads, which cost
// less than a dynptr. A tag would not do, because it may stay on the packet inside a UDP tunnel.
static __always_inline bool is_udp(const struct sk_buff *skb, bool ipv6)
{
	const __u8 *header = bpf_rdonly_cast(skb->head + skb->network_header, bpf_core_type_id_kernel(struct iphdr));
	__u8 protocol = READ_ONCE(header[offsetof(struct iphdr, protocol)]);
	__u8 next_header = READ_ONCE(header[offsetof(struct ipv6hdr, nexthdr)]);

	return (ipv6 ? next_header : protocol) == IPPROTO_UDP;
}

// The entry of an offloaded flow is liberal, so this program stands in for its window check. It
// runs after reassembly and after the ruleset's source checks, for packets from any interface.
SEC("netfilter")
int hafw_fast_windows(struct bpf_nf_ctx *ctx)
{
	struct sk_buff *skb = ctx->skb;
	struct bpf_dynptr bytes;
	struct tuple tuple;
	struct tcphdr tcp;
	struct segment segment;

	if (skb->tc_index & TAG_UNKNOWN_TCP || is_udp(skb, ctx->state->pf != NFPROTO_IPV4) ||
	    bpf_dynptr_from_skb((void *)skb, 0, &bytes))
		return NF_ACCEPT;

	int offset = find_tcp_header(&bytes, &tuple);

	if (offset == TOO_MANY_HEADERS)
		goto invalid;
	if (offset == NOT_TCP || bpf_dynptr_read(&tcp, sizeof(tcp), &bytes, offset, 0) ||
	    tcp.doff < 5 || skb->len < (__u32)offset + tcp.doff * 4)
		return NF_ACCEPT;
	__builtin_memcpy(&tuple.ports, &tcp, sizeof(tuple.ports));

	struct direction *self = find_filtered(&tuple, is_ipv6(&tuple));
	struct windows *windows = self ? find_windows(&tuple, self, is_ipv6(&tuple)) : NULL;

	if (!self || !windows)
		return NF_ACCEPT;
	read_segment(&segment, &tcp, skb->len - offset - tcp.doff * 4);

	struct tcp_side *own = own_side(windows, self), *other = other_side(windows, self);
	__u32 earlier_ack = own->ack;
	enum window_verdict verdict = track_segment(own, other, &segment);

	if (verdict == INEXACT_RESET && windows->has_drifted && !own->has_closed && !other->has_closed)
		goto invalid;
	if (verdict == INEXACT_RESET || segment.flags == TCP_SYN)
		windows->is_in_doubt = true;
	if (!self->is_offloaded) {
		own->has_closed |= verdict == RESET; // This only keeps the flow from being offloaded.
		return NF_ACCEPT;                    // The entry is still strict.
	}
	if (verdict == INVALID)
		goto invalid;
	if (verdict == RESET && !windows->has_exact_reset) {
		windows->has_exact_reset = true;
		send_report(self->is_reply ? &self->peer : &tuple, REPORT_RESET);
	}
	if (verdict == IN_WINDOW)
		self->is_active = true;
	report_drift(self, windows, earlier_ack, own->ack);
	return NF_ACCEPT;
invalid:
	count(&page.invalid);
	return NF_DROP;
}

// ---- housekeeping -------------------------------------------------------------------------------

// Take over the window check of one direction from its conntrack entry.
static __noinline void take_over_windows(struct direction *self, struct windows *windows,
					 const struct nf_conn *ct)
{
	struct tcp_side *own = own_side(windows, self), seen = {};

	// Conntrack may have seen packets that were on their way while the flow was added.
	read_windows(&seen, ct, self->is_reply);
	advance(&own->end, seen.end);
	advance(&own->ack, seen.ack);
	advance(&own->edge, seen.edge);
	own->has_closed |= BPF_CORE_READ(ct, proto.tcp.state) != TCP_CONNTRACK_ESTABLISHED;
	self->is_offloaded = true;
}

// Give an entry the timeout that the flow's recent packets would have given it.
static __always_inline void refresh_timeout(struct nf_conn *ct, struct direction *self,
					    struct direction *peer, const struct windows *windows)
{
	if (!self->is_active && !peer->is_active)
		return;
	self->is_active = peer->is_active = false;
	if (!windows)
		bpf_ct_change_timeout(ct, page.udp_timeout_ms);
	else if (windows->sides[0].has_closed || windows->sides[1].has_closed ||
		 (windows->is_in_doubt && last_accepted_reset(ct)))
		return;
	else if (windows->sides[0].end == windows->sides[1].ack && windows->sides[1].end == windows->sides[0].ack)
		bpf_ct_change_timeout(ct, page.tcp_timeout_ms);
	else
		bpf_ct_change_timeout(ct, min(page.tcp_timeout_ms, page.unacknowledged_timeout_ms));
}

// Follow conntrack's verdict on a RST. Conntrack checks everything except the exact sequence number,
// so it leaves the entry open, with a short timeout. If it is not certain which RST conntrack has
// accepted, that timeout ends the entry.
static __noinline void follow_reset(const struct nf_conn *ct, const struct tuple *tuple,
				    struct windows *windows)
{
	bool is_reset = windows->has_exact_reset && !windows->is_in_doubt && last_accepted_reset(ct);

	windows->has_exact_reset = false;
	if (is_reset)
		send_report(tuple, REPORT_CLOSE);
	if (is_reset || BPF_CORE_READ(ct, proto.tcp.state) == TCP_CONNTRACK_CLOSE) {
		windows->sides[0].has_closed = true;
		windows->sides[1].has_closed = true;
	}
}

// Bring a flow and its entry in line with each other. Return false if the entry is another flow's.
static __always_inline bool review(struct nf_conn *ct, const struct tuple *tuple,
				   struct direction *self)
{
	bool is_tcp = protocol_of(tuple) == IPPROTO_TCP;
	struct direction *peer = find(&self->peer, is_ipv6(tuple));
	struct windows *windows = find_windows(tuple, self, is_ipv6(tuple));
	struct tuple reply;

	read_tuple(&reply, ct, true, tuple);
	if (!peer || !are_equal(&reply, &self->peer) || !are_equal(&peer->peer, tuple) ||
	    (is_tcp && (!windows || !entry_is_offloaded(ct))))
		return false;
	if (windows && !self->is_offloaded) {
		take_over_windows(peer, windows, ct);
		take_over_windows(self, windows, ct);
	}
	if (windows)
		follow_reset(ct, tuple, windows);
	refresh_timeout(ct, self, peer, windows);
	save_counts(tuple, self);
	save_counts(&self->peer, peer);
	return true;
}

// Review the flow of the next tuple in the page. hafw-syncd repeats the run for each tuple.
SEC("tc")
int hafw_fast_review(struct __sk_buff *skb)
{
	__u32 offset = READ_ONCE(page.review_offset);
	struct tuple tuple;

	if (offset > sizeof(page.review_tuples) - sizeof(tuple))
		return VERDICT_NEXT;
	tuple = *(struct tuple *)&page.review_tuples[offset];
	page.review_offset = offset + (is_ipv6(&tuple) ? sizeof(tuple) : IPV4_TUPLE_BYTES);
	if (!is_ipv6(&tuple))
		__builtin_memset(tuple.ip4.zero, 0, sizeof(tuple.ip4.zero));

	struct direction *self = find(&tuple, is_ipv6(&tuple));

	if (self && self->is_reply) {
		struct direction *original = find(&self->peer, is_ipv6(&tuple));

		if (!original || !are_equal(&original->peer, &tuple))
			release(&tuple, self);
		return VERDICT_NEXT;
	}

	struct nf_conn *ct = find_entry(skb, &tuple);

	if (self && !(ct && review(ct, &tuple, self))) {
		release(&tuple, self);
		self = NULL;
	} else if (self && page.is_draining && (!self->is_offloaded || send_report(&tuple, REPORT_ORPHAN))) {
		release(&tuple, self);
	}
	if (!ct)
		return VERDICT_NEXT;
	if (!self && protocol_of(&tuple) == IPPROTO_TCP && entry_is_offloaded(ct))
		send_report(&tuple, REPORT_ORPHAN);
	bpf_ct_release(ct);
	return VERDICT_NEXT;
}

// The frame with which hafw_fast_counts is run. hafw/kernel/fast_flows.py has the same layout.
struct query {
	__u8 ethernet[16];
	struct tuple original;
	__u32 resets; // Input: the counts start again from 0.
	__u32 cached; // Output: one bit for each direction whose next packet would go fast.
	struct counts counts;
};

static __always_inline void add_counts(struct query *query, struct direction *self,
				       const struct windows *windows, int side)
{
	__u64 now_ns = bpf_ktime_get_coarse_ns();

	if (query->resets) {
		query->counts.packets[side] += take(&self->packets);
		query->counts.bytes[side] += take(&self->bytes);
	} else {
		query->counts.packets[side] += self->packets;
		query->counts.bytes[side] += self->bytes;
	}
	if (now_ns < self->until_ns && now_ns < page.deadline_ns &&
	    self->decision.generation == page.generation &&
	    (protocol_of(&query->original) != IPPROTO_TCP ||
	     (self->is_offloaded && windows && !windows->sides[side].has_closed)))
		query->cached |= 1 << side;
}

// Report the packets and bytes of a flow that its conntrack entry has not counted.
SEC("tc")
int hafw_fast_counts(struct __sk_buff *skb)
{
	struct query query;

	if (bpf_skb_load_bytes(skb, 0, &query, sizeof(query)))
		return VERDICT_DROP;

	bool ipv6 = is_ipv6(&query.original);
	struct counts *saved = bpf_map_lookup_elem(&counts, &query.original);

	if (saved) {
		query.counts = *saved;
		if (query.resets)
			bpf_map_delete_elem(&counts, &query.original);
	}

	struct direction *self = find(&query.original, ipv6);

	if (self && !self->is_reply) {
		struct direction *peer = find(&self->peer, ipv6);
		const struct windows *windows = find_windows(&query.original, self, ipv6);

		add_counts(&query, self, windows, 0);
		if (peer)
			add_counts(&query, peer, windows, 1);
	}
	return bpf_skb_store_bytes(skb, 0, &query, sizeof(query), 0) ? VERDICT_DROP : VERDICT_NEXT;
}

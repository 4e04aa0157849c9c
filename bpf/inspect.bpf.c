// Send the packets of inspected flows through the engine of their owner (ADR 0025).
//
//   director: segment egress (divert) --> link ==> owner: link ingress (receive) --> hafw-inspect, queue
//   director: segment <-- link ingress (receive) <== link <-- owner: hafw-inspect egress (accepted)
//
// The director has tracked, translated and routed a packet before it diverts it. The owner keeps no
// state. A flow that the director owns itself takes the same way without the links.
// hafw/kernel/bpf_inspection.py has the same layouts for Python.
#include "conntrack.h"
#include "handoff.h"

#include <linux/pkt_sched.h>
#include <linux/udp.h>

#define GROUPS_MAX 16
#define NODES_MAX  64
#define LINKS_MAX  8
#define LANES      8
#define SLOTS      256

#define EXTENSION_HEADERS_MAX 8

#define MARK_MASK       0xffff0000
#define DIVERT_MARK     0x48490000 // The policy has left the packet's inspection to this program.
#define QUEUED_PRIORITY 0x484a0001 // The rule that queues a packet sets this, as a proof.

// On the way through the queue, tc_index has the director's id, this flag and the link's number.
#define MAY_FRAGMENT 0x80
#define IP_DF        0x4000

struct owner {
	__u64 deadline_ns; // Packets are sent to this node until this time on CLOCK_MONOTONIC.
	__u8 links[LANES]; // The link of each lane. A flow keeps to one lane.
	__u64 flows, bytes;
};

struct group {
	__u8 slots[SLOTS]; // The owner for each hash of a flow that has none.
	struct owner owners[NODES_MAX];
	__u64 director; // Not used here.
};

struct {
	__u64 engine_until_ns; // Not used here, like the next.
	__u64 backlog;
	__u32 queue_ifindex;
	__u8 tag[3], node;
	__u32 link_ifindex[LINKS_MAX];
	__u64 macs[NODES_MAX][LINKS_MAX]; // Each has six bytes, or is 0 if it is unknown.
	struct group groups[GROUPS_MAX];
} page;

struct ownership {
	__u32 node;
	__u32 entry; // A part of the conntrack entry's address, which tells flows on the same ports apart.
};

struct endpoint {
	__be32 address[4];
	__be16 port;
};

// How a diverted packet was about to leave.
struct departure {
	struct endpoint source;
	__u8 macs[2 * ETH_ALEN];
	__u32 ifindex, mark, priority;
};

_Static_assert(sizeof(page) == 41144, "InspectionPage");
_Static_assert(sizeof(struct departure) == 44, "DEPARTURE_BYTES");

// The owner of each flow, by its original tuple.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__type(key, struct tuple);
	__type(value, struct ownership);
} owners SEC(".maps");

// By the tuple that the engine sees. An entry is needed only while packets are on their way.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__type(key, struct tuple);
	__type(value, struct departure);
} departures SEC(".maps");

// ---- packets ------------------------------------------------------------------------------------

struct packet {
	struct endpoint source, destination;
	__u32 transport_at; // 0 in a later fragment.
	__u32 fragment_id;
	__u8 protocol;
	bool is_ipv6, is_fragment;
};

static __always_inline bool parse_ipv4(struct __sk_buff *skb, struct packet *packet)
{
	struct iphdr ip;

	if (bpf_skb_load_bytes(skb, ETH_HLEN, &ip, sizeof(ip)))
		return false;
	packet->source.address[0] = ip.saddr;
	packet->destination.address[0] = ip.daddr;
	packet->protocol = ip.protocol;
	packet->fragment_id = ip.id;
	packet->is_fragment = ip.frag_off & bpf_htons(IP_MF | IP_OFFSET);
	packet->transport_at = ip.frag_off & bpf_htons(IP_OFFSET) ? 0 : ETH_HLEN + ip.ihl * 4;
	return true;
}

static __always_inline bool parse_ipv6(struct __sk_buff *skb, struct packet *packet)
{
	struct ipv6hdr ip;
	struct {
		struct extension_header start;
		__u32 fragment_id;
	} header;
	__u32 at = ETH_HLEN + sizeof(ip);

	if (bpf_skb_load_bytes(skb, ETH_HLEN, &ip, sizeof(ip)))
		return false;
	__builtin_memcpy(packet->source.address, &ip.saddr, sizeof(ip.saddr));
	__builtin_memcpy(packet->destination.address, &ip.daddr, sizeof(ip.daddr));
	packet->is_ipv6 = true;

	__u8 next = ip.nexthdr;

	for (int n = 0; n < EXTENSION_HEADERS_MAX && next != IPPROTO_TCP && next != IPPROTO_UDP; n++) {
		if (bpf_skb_load_bytes(skb, at, &header, sizeof(header)))
			return false;
		if (next == IPPROTO_FRAGMENT) {
			packet->is_fragment = true;
			packet->fragment_id = header.fragment_id;
			if (header.start.fragment_offset & bpf_htons(IP6_OFFSET))
				return true;
			at += 8;
		} else {
			at += 8 + header.start.length * (next == IPPROTO_AH ? 4 : 8);
		}
		next = header.start.next_header;
	}
	packet->protocol = next;
	packet->transport_at = at;
	return true;
}

// Return false unless the frame has a TCP or UDP packet, or a later fragment.
static __always_inline bool parse(struct __sk_buff *skb, struct packet *packet)
{
	__be16 ports[2];

	__builtin_memset(packet, 0, sizeof(*packet));
	if (skb->protocol == bpf_htons(ETH_P_IP) ? !parse_ipv4(skb, packet) :
	    skb->protocol != bpf_htons(ETH_P_IPV6) || !parse_ipv6(skb, packet))
		return false;
	if (!packet->transport_at)
		return true;
	if (bpf_skb_load_bytes(skb, packet->transport_at, ports, sizeof(ports)))
		return false;
	packet->source.port = ports[0];
	packet->destination.port = ports[1];
	return packet->protocol == IPPROTO_TCP || packet->protocol == IPPROTO_UDP;
}

// Build a packet's key in `departures`. Fragments have their id in the place of the ports.
static __always_inline void departure_key(const struct packet *packet, struct tuple *key)
{
	__u32 kind = packet->is_fragment ? 1 + !packet->transport_at : 0;

	key->protocol_and_family = packet->protocol << 16 | packet->is_ipv6 << 8 | kind;
	key->ports = kind ? packet->fragment_id : (__u32)packet->source.port << 16 | packet->destination.port;
	__builtin_memcpy(&key->ip6.source, packet->source.address, 16);
	__builtin_memcpy(&key->ip6.destination, packet->destination.address, 16);
}

// Rewrite the source address and port, with the checksums. Return false if the packet is too short.
static __always_inline bool set_source(struct __sk_buff *skb, struct packet *packet, struct endpoint *to)
{
	__u32 diff = bpf_csum_diff(packet->source.address, 16, to->address, 16, 0);
	long error;

	if (packet->is_ipv6)
		error = bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr), to->address, 16, 0);
	else
		error = bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct iphdr, saddr), to->address, 4, 0) |
			bpf_l3_csum_replace(skb, ETH_HLEN + offsetof(struct iphdr, check), 0, diff, 0);
	if (packet->transport_at) {
		bool is_tcp = packet->protocol == IPPROTO_TCP;
		__u32 at = packet->transport_at + (is_tcp ? offsetof(struct tcphdr, check) : offsetof(struct udphdr, check));
		__u64 flags = is_tcp ? 0 : BPF_F_MARK_MANGLED_0;

		error |= bpf_l4_csum_replace(skb, at, 0, diff, flags | BPF_F_PSEUDO_HDR);
		error |= bpf_l4_csum_replace(skb, at, packet->source.port, to->port, flags | sizeof(to->port));
		error |= bpf_skb_store_bytes(skb, packet->transport_at, &to->port, sizeof(to->port), 0);
	}
	packet->source = *to;
	return !error;
}

static __always_inline int transmit(struct __sk_buff *skb, __u32 ifindex, const void *to, const void *from)
{
	struct ethhdr eth = { .h_proto = skb->protocol };

	__builtin_memcpy(eth.h_dest, to, ETH_ALEN);
	__builtin_memcpy(eth.h_source, from, ETH_ALEN);
	if (bpf_skb_store_bytes(skb, 0, &eth, sizeof(eth), 0))
		return VERDICT_DROP;
	return bpf_redirect(ifindex, 0);
}

static __always_inline int send_to_node(struct __sk_buff *skb, __u32 node, __u32 link, const void *from)
{
	skb->mark = 0;
	skb->priority = TC_PRIO_BULK; // Heartbeats and deltas go first.
	return transmit(skb, page.link_ifindex[link % LINKS_MAX], &page.macs[node % NODES_MAX][link % LINKS_MAX], from);
}

static __always_inline int send_to_engine(struct __sk_buff *skb, __u8 director, __u8 link)
{
	__u64 broadcast = ~0ULL; // The kernel never forwards such a frame, even if all rules are gone.
	__be16 flags;

	if (bpf_skb_store_bytes(skb, 0, &broadcast, ETH_ALEN, 0) ||
	    bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, frag_off), &flags, sizeof(flags)))
		return VERDICT_DROP;
	skb->tc_index = director << 8 | link | (flags & bpf_htons(IP_DF) ? 0 : MAY_FRAGMENT);
	skb->mark = skb->priority = 0;
	return bpf_redirect(page.queue_ifindex, BPF_F_INGRESS);
}

// nft's `dup` has counted a hop, and has forbidden fragmentation (nf_dup_ipv4.c). Undo both.
static __always_inline bool undo_dup(struct __sk_buff *skb, bool may_fragment)
{
	union {
		__be32 word;
		struct {
			__be16 frag_off;
			__u8 ttl, protocol;
		};
		struct {
			__u8 next_header, hop_limit;
		};
	} old, new;
	__u32 at = ETH_HLEN + offsetof(struct iphdr, frag_off);

	if (bpf_skb_load_bytes(skb, at, &old, sizeof(old)))
		return false;
	new = old;
	if (skb->protocol == bpf_htons(ETH_P_IPV6)) {
		new.hop_limit++;
	} else {
		new.ttl++;
		new.frag_off &= ~bpf_htons(may_fragment ? IP_DF : 0);
		bpf_l3_csum_replace(skb, ETH_HLEN + offsetof(struct iphdr, check), old.word, new.word, sizeof(new));
	}
	return !bpf_skb_store_bytes(skb, at, &new, sizeof(new), 0);
}

// ---- the director -------------------------------------------------------------------------------

// All gateways compute the same hash, so that a new director tends to choose the same owners.
static __always_inline __u32 hash_of(const struct tuple *flow)
{
	__u32 hash = flow->ports;

	for (int n = 0; n < 8; n++)
		hash = (hash ^ hash >> 15 ^ flow->words[n]) * 0x9e3779b1;
	return hash >> 16;
}

static __always_inline bool is_usable(const struct group *group, __u32 node)
{
	return node == page.node ||
	       bpf_ktime_get_coarse_ns() < READ_ONCE(group->owners[node % NODES_MAX].deadline_ns);
}

// Return a flow's owner. It changes only if a packet finds it unusable.
static __always_inline __u32 owner_of(struct group *group, const struct tuple *flow, __u32 hash, unsigned long tracked)
{
	struct ownership *known = bpf_map_lookup_elem(&owners, flow);
	struct ownership chosen = { READ_ONCE(group->slots[hash % SLOTS]), tracked >> 6 };

	if (known && ((tracked & NFCT_INFOMASK) != IP_CT_NEW || known->entry == chosen.entry)) {
		__u32 node = READ_ONCE(known->node);

		if (is_usable(group, node))
			return node;
	}
	if (!is_usable(group, chosen.node) || bpf_map_update_elem(&owners, flow, &chosen, BPF_ANY)) {
		chosen.node = page.node;
		bpf_map_update_elem(&owners, flow, &chosen, BPF_ANY);
	}
	__sync_fetch_and_add(&group->owners[chosen.node % NODES_MAX].flows, 1);
	return chosen.node;
}

// Undo source NAT, so that the engine sees the hosts' real addresses, and remember how to redo it.
static __always_inline bool prepare(struct __sk_buff *skb, struct packet *packet, const struct nf_conn *ct, bool is_reply)
{
	const struct nf_conntrack_tuple *received = is_reply ? &ct->tuplehash[1].tuple : &ct->tuplehash[0].tuple;
	struct departure departure = { packet->source, {}, skb->ifindex, skb->mark & ~MARK_MASK, skb->priority };
	struct endpoint real = { .port = BPF_CORE_READ(received, src.u.all) };
	struct tuple key;

	bpf_core_read(real.address, packet->is_ipv6 ? 16 : 4, &received->src.u3);
	if (bpf_skb_load_bytes(skb, 0, departure.macs, sizeof(departure.macs)) || !set_source(skb, packet, &real))
		return false;
	departure_key(packet, &key);

	struct departure *known = bpf_map_lookup_elem(&departures, &key);

	if (!known)
		return !bpf_map_update_elem(&departures, &key, &departure, BPF_ANY);
	*known = departure;
	return true;
}

SEC("tc")
int hafw_inspect_divert(struct __sk_buff *skb)
{
	if ((skb->mark & MARK_MASK) != DIVERT_MARK)
		return VERDICT_NEXT;

	const struct sk_buff *kernel_skb = bpf_cast_to_kern_ctx(skb);
	unsigned long tracked = kernel_skb->_nfct;
	const struct nf_conn *ct = (const void *)(tracked & ~NFCT_INFOMASK);
	struct packet packet;
	struct tuple flow, like;

	if (!ct || !parse(skb, &packet) || !prepare(skb, &packet, ct, (tracked & NFCT_INFOMASK) >= IP_CT_IS_REPLY))
		return VERDICT_DROP;

	__u32 protocol = BPF_CORE_READ(ct, tuplehash[0].tuple.dst.protonum);

	like.protocol_and_family = bpf_htonl(protocol << 24 | (packet.is_ipv6 ? AF_INET6 : AF_INET) << 16);
	read_tuple(&flow, ct, false, &like);

	struct group *group = &page.groups[BPF_CORE_READ(ct, mark) >> 28];
	__u32 hash = hash_of(&flow), node = owner_of(group, &flow, hash, tracked);
	struct owner *owner = &group->owners[node % NODES_MAX];

	__sync_fetch_and_add(&owner->bytes, skb->len);
	if (node == page.node)
		return send_to_engine(skb, node, 0);

	__u8 link = READ_ONCE(owner->links[hash / SLOTS % LANES]);
	struct dispatch_address from = { link << LINK_SHIFT | 6, { page.tag[0], page.tag[1], page.tag[2] }, page.node, 0 };

	return send_to_node(skb, node, link, &from);
}

static __always_inline struct departure *find_departure(struct __sk_buff *skb, struct packet *packet)
{
	struct tuple key;

	if (!parse(skb, packet))
		return NULL;
	departure_key(packet, &key);
	return bpf_map_lookup_elem(&departures, &key);
}

// Let a packet that an engine has accepted leave as it was about to.
static __always_inline int depart(struct __sk_buff *skb, struct packet *packet, struct departure departure)
{
	if (!set_source(skb, packet, &departure.source))
		return VERDICT_DROP;
	skb->mark = departure.mark;
	skb->priority = departure.priority;
	return transmit(skb, departure.ifindex, departure.macs, departure.macs + ETH_ALEN);
}

// ---- both sides ---------------------------------------------------------------------------------

// These two are global functions, so that the verifier checks their loops only once.
__noinline int link_number(__u32 ifindex)
{
	for (int link = 0; link < LINKS_MAX; link++)
		if (page.link_ifindex[link] == ifindex)
			return link;
	return -1;
}

__noinline int is_gateway(__u64 mac, __u32 link)
{
	for (int node = 1; node < NODES_MAX; node++)
		if (page.macs[node][link % LINKS_MAX] == mac)
			return mac != 0;
	return false;
}

// On a link: queue a director's packet, or send on what an owner has returned.
SEC("tc")
int hafw_inspect_receive(struct __sk_buff *skb)
{
	union {
		__u64 mac;
		struct dispatch_address address;
	} from = {};
	struct packet packet;
	int link = link_number(skb->ifindex);

	if (link < 0 || skb->pkt_type != PACKET_HOST || skb->vlan_present ||
	    bpf_skb_load_bytes(skb, ETH_ALEN, &from, ETH_ALEN))
		return VERDICT_NEXT;
	if ((from.address.link & ~LINK_MASK) == 6 && from.address.tag[0] == page.tag[0] &&
	    from.address.tag[1] == page.tag[1] && from.address.tag[2] == page.tag[2])
		return from.address.director == page.node ? VERDICT_DROP : send_to_engine(skb, from.address.director, link);

	struct departure *departure = find_departure(skb, &packet);

	return departure && is_gateway(from.mac, link) ? depart(skb, &packet, *departure) : VERDICT_NEXT;
}

// On hafw-inspect: return a packet that the engine has accepted to its director.
SEC("tc")
int hafw_inspect_accepted(struct __sk_buff *skb)
{
	__u8 director = skb->tc_index >> 8, link = skb->tc_index;
	struct packet packet;

	if (skb->priority != QUEUED_PRIORITY || !undo_dup(skb, link & MAY_FRAGMENT))
		return VERDICT_DROP;
	skb->tc_index = 0;
	if (director != page.node)
		return send_to_node(skb, director, link, &page.macs[page.node % NODES_MAX][link % LINKS_MAX]);

	struct departure *departure = find_departure(skb, &packet);

	return departure ? depart(skb, &packet, *departure) : VERDICT_DROP;
}

// Bring each packet of a routed segment to the gate of its group, here or on the holder (ADR 0049).
//
// These programs only choose a way. The gate on the group's interface decides whether the packet
// gets in. cluster/gate/steering.py fills the maps, and hafw/config/attraction/steering.py explains the
// choice of the group.
#include "gate.h"
#include "packet.h"

#include <linux/udp.h>

#define BUCKETS        1024
#define ICMP_HEADER    8

// The probes of hafw/features/network/packet_relay.py.
#define TUNNEL_PROBE_TYPE 0x88b5
#define ANSWER_BYTES      64

enum use { OUTSIDE, INSIDE, ASSIGNED, VIP, LOCAL };

// A key of the tries. An IPv4 address is in the last word.
struct address {
	__u32 prefix_bits;
	__u32 version;
	__be32 words[4];
};

struct address_use {
	__u8 use, group;
};

struct segment {
	__u8 mac[ETH_ALEN]; // The MAC of the interface of the segment's first group.
	__u16 groups;       // One bit for each group that has the segment.
};

struct tunnel {
	__u32 ifindex, version;
	__be32 local[4], remote[4];
};

struct stand_in {
	__be32 address;
	struct segment segment;
};

const volatile struct {
	// The VNI and the inner source MAC of relayed packets are a secret of the cluster.
	__u32 vni;
	__u8 source_mac[ETH_ALEN];
	__u8 node;
	bool is_shared; // Whether the interface has several segments.
	struct segment segment; // The segment of all addresses that are not in `segments`.
	bool has_stand_ins, has_choice;
	__u16 health_ports[GROUP_INDEX_MAX + 1];
	__u8 buckets[BUCKETS];
	__u16 self_test_port; // 0 unless the self-test covers routed segments.
} settings;

#define MAP(name, kind, key_type, value_type) \
	struct {                              \
		__uint(type, kind);           \
		__type(key, key_type);        \
		__type(value, value_type);    \
	} name SEC(".maps")

MAP(uses, BPF_MAP_TYPE_LPM_TRIE, struct address, struct address_use);
MAP(segments, BPF_MAP_TYPE_LPM_TRIE, struct address, struct segment);
MAP(interfaces, BPF_MAP_TYPE_HASH, __u8[ETH_ALEN], __u32); // The groups' interfaces, by MAC.
MAP(tunnels, BPF_MAP_TYPE_HASH, __u32, struct tunnel);     // The way to each gateway, by node id.
MAP(stand_ins, BPF_MAP_TYPE_HASH, __be32, struct stand_in); // What replaces an address.
MAP(testers, BPF_MAP_TYPE_HASH, struct address, __u8); // The peers' addresses for the self-test.
// The packets relayed to each group's interface, by its MAC. The zero MAC has those received.
MAP(relay_counts, BPF_MAP_TYPE_PERCPU_HASH, __u8[ETH_ALEN], __u64);

struct packet {
	struct address source, destination;
	__u32 payload; // The offset of the transport header.
	__u8 protocol; // IPPROTO_NONE in a fragment other than the first.
};

// Read the IP header at `offset`. Return false if there is none.
static __always_inline bool parse(struct __sk_buff *skb, __u32 offset, struct packet *packet)
{
	*packet = (struct packet){.source.prefix_bits = 160, .destination.prefix_bits = 160};
	if (skb->protocol == bpf_htons(ETH_P_IP)) {
		struct iphdr ip;

		if (bpf_skb_load_bytes(skb, offset, &ip, sizeof(ip)))
			return false;
		packet->source.version = packet->destination.version = 4;
		packet->source.words[3] = ip.saddr;
		packet->destination.words[3] = ip.daddr;
		packet->protocol = ip.frag_off & bpf_htons(IP_OFFSET) ? IPPROTO_NONE : ip.protocol;
		packet->payload = offset + ip.ihl * 4;
		return true;
	}
	struct ipv6hdr ip;

	if (skb->protocol != bpf_htons(ETH_P_IPV6) || bpf_skb_load_bytes(skb, offset, &ip, sizeof(ip)))
		return false;
	packet->source.version = packet->destination.version = 6;
	__builtin_memcpy(packet->source.words, &ip.saddr, 16);
	__builtin_memcpy(packet->destination.words, &ip.daddr, 16);
	packet->protocol = ip.nexthdr; // Neither ICMP errors nor probes have extension headers.
	packet->payload = offset + sizeof(ip);
	return true;
}

// Read the header that an ICMP error quotes. Return false for any other packet.
static __always_inline bool parse_quoted(struct __sk_buff *skb, const struct packet *packet,
					 struct packet *quoted)
{
	bool is_ipv4 = packet->source.version == 4;
	__u8 type;

	if (packet->protocol != (is_ipv4 ? IPPROTO_ICMP : IPPROTO_ICMPV6) ||
	    bpf_skb_load_bytes(skb, packet->payload, &type, 1))
		return false;
	// Unreachable, time exceeded and parameter problem (RFC 792); RFC 4443, section 2.1.
	if (is_ipv4 ? type != 3 && type != 11 && type != 12 : type >= 128)
		return false;
	return parse(skb, packet->payload + ICMP_HEADER, quoted);
}

// A frame with a VLAN tag is for an interface on top of this one.
static __always_inline bool is_tagged(const struct __sk_buff *skb)
{
	return skb->vlan_present && (skb->vlan_tci & 0xfff);
}

static __always_inline struct segment segment_of(const struct address *address)
{
	struct segment *found = settings.is_shared ? bpf_map_lookup_elem(&segments, address) : NULL;

	if (found)
		return *found;

	// clang 14 would fold a copy of the whole struct to its initial zeros.
	struct segment segment = {.groups = settings.segment.groups};
	for (int at = 0; at < ETH_ALEN; at++)
		segment.mac[at] = settings.segment.mac[at];
	return segment;
}

// ---- stands_for ----------------------------------------------------------------------------------

static __always_inline long replace_in_header(struct __sk_buff *skb, __u32 header, bool is_source,
					      __be32 old, __be32 new)
{
	__u32 field = is_source ? offsetof(struct iphdr, saddr) : offsetof(struct iphdr, daddr);

	return bpf_skb_store_bytes(skb, header + field, &new, 4, 0) ||
	       bpf_l3_csum_replace(skb, header + offsetof(struct iphdr, check), old, new, 4);
}

// Replace the source or the destination of an IPv4 packet. Return 0 on success.
static __always_inline long replace_address(struct __sk_buff *skb, const struct packet *packet,
					    bool is_source, __be32 new)
{
	__be32 old = (is_source ? packet->source : packet->destination).words[3];
	struct packet quoted;

	if (replace_in_header(skb, ETH_HLEN, is_source, old, new))
		return -1;
	if (packet->protocol == IPPROTO_TCP)
		return bpf_l4_csum_replace(skb, packet->payload + offsetof(struct tcphdr, check), old,
					   new, BPF_F_PSEUDO_HDR | 4);
	if (packet->protocol == IPPROTO_UDP)
		return bpf_l4_csum_replace(skb, packet->payload + offsetof(struct udphdr, check), old,
					   new, BPF_F_PSEUDO_HDR | BPF_F_MARK_MANGLED_0 | 4);
	// The quoted header keeps its sum, so the checksum of the ICMP message stays right.
	if (parse_quoted(skb, packet, &quoted) &&
	    (is_source ? quoted.destination : quoted.source).words[3] == old)
		return replace_in_header(skb, packet->payload + ICMP_HEADER, !is_source, old, new);
	return 0;
}

SEC("tc")
int hafw_steer_egress(struct __sk_buff *skb)
{
	struct packet packet;

	if (skb->protocol != bpf_htons(ETH_P_IP) || is_tagged(skb) || !parse(skb, ETH_HLEN, &packet))
		return VERDICT_NEXT;

	struct stand_in *stand_in = bpf_map_lookup_elem(&stand_ins, &packet.source.words[3]);
	if (!stand_in)
		return VERDICT_NEXT;

	// Hosts of another segment on this interface see the VIP itself.
	struct segment segment = segment_of(&packet.destination);
	for (int at = 0; at < ETH_ALEN; at++)
		if (segment.mac[at] != stand_in->segment.mac[at])
			return VERDICT_NEXT;
	return replace_address(skb, &packet, true, stand_in->address) ? VERDICT_DROP : VERDICT_NEXT;
}

// ---- the self-test -------------------------------------------------------------------------------

// What follows the ticket in a probe that routers carry (probe_packet in hafw/features/selftest/wire.py).
struct onward {
	__be32 destination[4];
	__be16 group, balance;
};

// Give a probe for this node's own address its real destination, which must be another gateway.
// The ruleset then requires a ticket. Return the probe's group, or 0 to leave the packet here.
static __always_inline __u32 unwrap_probe(struct __sk_buff *skb, const struct packet *packet)
{
	__u32 offset = packet->payload + sizeof(struct udphdr) + 4;
	struct address destination = packet->destination;
	struct onward onward, zeros = {};
	struct udphdr udp;
	long error;

	if (!settings.self_test_port || packet->protocol != IPPROTO_UDP ||
	    bpf_skb_load_bytes(skb, packet->payload, &udp, sizeof(udp)) ||
	    bpf_ntohs(udp.dest) != settings.self_test_port ||
	    bpf_skb_load_bytes(skb, offset, &onward, sizeof(onward)))
		return 0;
	__builtin_memcpy(destination.words, onward.destination, 16);
	if (!bpf_map_lookup_elem(&testers, &packet->source) ||
	    !bpf_map_lookup_elem(&testers, &destination))
		return 0;
	// Thanks to `balance`, the two changes cancel out in the UDP checksum.
	if (destination.version == 4)
		error = replace_in_header(skb, ETH_HLEN, false, packet->destination.words[3],
					  destination.words[3]);
	else
		error = bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, daddr),
					    destination.words, 16, BPF_F_RECOMPUTE_CSUM);
	if (error || bpf_skb_store_bytes(skb, offset, &zeros, sizeof(zeros), BPF_F_RECOMPUTE_CSUM))
		return 0;
	return bpf_ntohs(onward.group) & GROUP_INDEX_MAX;
}

// ---- the choice of the group ---------------------------------------------------------------------

#define CLAIM_USE(claim)   ((claim) >> 16)
#define CLAIM_GROUP(claim) ((claim) & GROUP_INDEX_MAX)

// Return an address's use, its rank and its group as one number. The greater number decides.
static __always_inline __u32 claim_of(const struct address *address)
{
	struct address_use *found = bpf_map_lookup_elem(&uses, address);
	__u32 hash = 0;

	if (!found)
		return 0;
	if (found->use != INSIDE)
		return found->use << 16 | found->group;
	for (int at = 0; at < 4; at++)
		hash = (hash ^ hash >> 15 ^ bpf_ntohl(address->words[at])) * 0x9e3779b1;

	__u32 bucket = (hash ^ hash >> 15) * 0x9e3779b1 >> 22;
	return INSIDE << 16 | bucket * 633 % BUCKETS << 4 | settings.buckets[bucket];
}

static __always_inline bool is_active(__u32 group)
{
	return bpf_ktime_get_boot_ns() < READ_ONCE(gates[group & GROUP_INDEX_MAX].announce_ns);
}

// Return true for a probe of the health port of a group that is not ACTIVE here.
static __always_inline bool is_refused_probe(struct __sk_buff *skb, const struct packet *packet,
					     bool is_to_vip)
{
	struct tcphdr tcp;

	// Place 0 tells whether there is any health port.
	if (!settings.health_ports[0] || packet->protocol != IPPROTO_TCP ||
	    bpf_skb_load_bytes(skb, packet->payload, &tcp, sizeof(tcp)))
		return false;
	if (is_to_vip && (!tcp.syn || tcp.ack))
		return false; // Source NAT may have given this port to a connection.
	for (int group = 1; group <= GROUP_INDEX_MAX; group++)
		if (settings.health_ports[group] == bpf_ntohs(tcp.dest))
			return !is_active(group);
	return false;
}

static __always_inline void count_relayed(const __u8 *mac)
{
	__u64 *packets = bpf_map_lookup_elem(&relay_counts, mac);

	if (packets)
		*packets += 1;
}

static __always_inline int relay(struct __sk_buff *skb, const struct tunnel *tunnel)
{
	struct bpf_tunnel_key key = {.tunnel_id = settings.vni, .tunnel_ttl = 64};
	__u8 source[ETH_ALEN];
	__u64 flags = 0;

	if (tunnel->version == 4) {
		key.local_ipv4 = bpf_ntohl(tunnel->local[3]);
		key.remote_ipv4 = bpf_ntohl(tunnel->remote[3]);
	} else {
		__builtin_memcpy(key.local_ipv6, tunnel->local, 16);
		__builtin_memcpy(key.remote_ipv6, tunnel->remote, 16);
		flags = BPF_F_TUNINFO_IPV6;
	}
	for (int at = 0; at < ETH_ALEN; at++)
		source[at] = settings.source_mac[at];
	if (bpf_skb_store_bytes(skb, ETH_ALEN, source, ETH_ALEN, 0) ||
	    bpf_skb_set_tunnel_key(skb, &key, sizeof(key), flags))
		return VERDICT_DROP;
	return bpf_redirect(tunnel->ifindex, 0);
}

// Pass a packet to the interface with this MAC, on the node that was the group's last holder.
static __always_inline int deliver(struct __sk_buff *skb, const __u8 *mac)
{
	__u32 group = mac[0] >> 4;
	struct group_gate *gate = &gates[group & GROUP_INDEX_MAX];
	__u32 holder = READ_ONCE(gate->epoch) & 0xff;

	if (bpf_skb_store_bytes(skb, 0, mac, ETH_ALEN, 0))
		return VERDICT_DROP;
	if (holder != settings.node && !is_active(group)) {
		struct tunnel *tunnel = bpf_map_lookup_elem(&tunnels, &holder);

		if (tunnel) {
			count_relayed(mac);
			return relay(skb, tunnel);
		}
		count(&gate->dropped_in);
		return VERDICT_DROP;
	}
	// The macvlan with this MAC takes the frame. If there is none, the stack must ignore it.
	return bpf_skb_change_type(skb, PACKET_OTHERHOST) ? VERDICT_DROP : VERDICT_NEXT;
}

SEC("tc")
int hafw_steer_ingress(struct __sk_buff *skb)
{
	struct packet packet, quoted;
	__u8 mac[ETH_ALEN];

	if (is_tagged(skb))
		return VERDICT_NEXT;
	if (skb->pkt_type != PACKET_HOST) {
		// A neighbour must not choose the group or the segment by sending to its MAC.
		if (bpf_skb_load_bytes(skb, 0, mac, ETH_ALEN) || bpf_map_lookup_elem(&interfaces, mac))
			return VERDICT_DROP;
		return VERDICT_NEXT;
	}
	if (!parse(skb, ETH_HLEN, &packet))
		return VERDICT_NEXT;
	if (settings.has_stand_ins && packet.destination.version == 4) {
		struct stand_in *vip = bpf_map_lookup_elem(&stand_ins, &packet.destination.words[3]);

		if (vip) {
			if (replace_address(skb, &packet, false, vip->address))
				return VERDICT_DROP;
			packet.destination.words[3] = vip->address;
		}
	}

	__u32 claim = claim_of(&packet.destination);
	if (CLAIM_USE(claim) >= VIP) {
		if (is_refused_probe(skb, &packet, CLAIM_USE(claim) == VIP))
			return VERDICT_DROP;
		if (CLAIM_USE(claim) == LOCAL) {
			claim = unwrap_probe(skb, &packet);
			if (!claim)
				return VERDICT_NEXT;
			if (!is_active(claim))
				return VERDICT_DROP; // The group has just moved.
		}
	} else if (settings.has_choice) {
		// An ICMP error belongs to the connection that it quotes, whoever has sent it.
		bool is_error = parse_quoted(skb, &packet, &quoted);
		struct address other_end = is_error ? quoted.destination : packet.source;
		__u32 other = claim_of(&other_end);

		claim = other > claim ? other : claim;
	}

	struct segment segment = segment_of(&packet.source);
	if (!segment.groups)
		return VERDICT_DROP;
	if (segment.groups & 1 << CLAIM_GROUP(claim))
		segment.mac[0] = CLAIM_GROUP(claim) << 4 | (segment.mac[0] & 0xf);
	return deliver(skb, segment.mac);
}

// Return the start of a tunnel probe to its sender. The last byte of its MAC marks it as an answer.
static __always_inline int answer_probe(struct __sk_buff *skb, const struct bpf_tunnel_key *key,
					bool is_ipv6)
{
	struct tunnel back = {.ifindex = skb->ifindex, .version = is_ipv6 ? 6 : 4};
	__u8 is_answer = 1;

	if (is_ipv6) {
		__builtin_memcpy(back.local, key->local_ipv6, 16);
		__builtin_memcpy(back.remote, key->remote_ipv6, 16);
	} else {
		back.local[3] = bpf_htonl(key->local_ipv4);
		back.remote[3] = bpf_htonl(key->remote_ipv4);
	}
	if (bpf_skb_change_tail(skb, ANSWER_BYTES, 0) ||
	    bpf_skb_store_bytes(skb, ETH_ALEN - 1, &is_answer, 1, 0))
		return VERDICT_DROP;
	return relay(skb, &back);
}

// Take a relayed packet out of the VXLAN interface. It meets the gate, and is not relayed again.
SEC("tc")
int hafw_steer_relayed(struct __sk_buff *skb)
{
	struct bpf_tunnel_key key;
	struct ethhdr ethernet;
	bool is_ipv6 = bpf_skb_get_tunnel_key(skb, &key, sizeof(key), 0);

	if ((is_ipv6 && bpf_skb_get_tunnel_key(skb, &key, sizeof(key), BPF_F_TUNINFO_IPV6)) ||
	    bpf_skb_load_bytes(skb, 0, &ethernet, sizeof(ethernet)))
		return VERDICT_DROP;

	__u32 difference = key.tunnel_id ^ settings.vni;
	for (int at = 0; at < ETH_ALEN; at++)
		difference |= ethernet.h_source[at] ^ settings.source_mac[at];
	if (difference)
		return VERDICT_DROP;
	if (ethernet.h_proto == bpf_htons(TUNNEL_PROBE_TYPE))
		return ethernet.h_dest[ETH_ALEN - 1] ? VERDICT_NEXT : answer_probe(skb, &key, is_ipv6);

	__u32 *ifindex = bpf_map_lookup_elem(&interfaces, ethernet.h_dest);
	__u8 nobody[ETH_ALEN] = {}; // Logged packets must not show the secret.
	if (!ifindex || bpf_skb_store_bytes(skb, ETH_ALEN, nobody, ETH_ALEN, 0))
		return VERDICT_DROP;
	count_relayed(nobody);
	return bpf_redirect(*ifindex, BPF_F_INGRESS);
}

// Route what a socket sends through a group's interface, as WireGuard does with its replies. That
// interface has no routes or neighbours. Here `interfaces` has the index of its parent.
SEC("tc")
int hafw_steer_reply(struct __sk_buff *skb)
{
	__u8 source[ETH_ALEN];

	if (bpf_skb_load_bytes(skb, ETH_ALEN, source, ETH_ALEN))
		return VERDICT_DROP;

	__u32 *parent = bpf_map_lookup_elem(&interfaces, source);
	return parent ? bpf_redirect_neigh(*parent, NULL, 0, 0) : VERDICT_DROP;
}

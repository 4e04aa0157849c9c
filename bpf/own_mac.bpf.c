// Translate between a group's virtual MAC and the card's own MAC, on a segment in `own_mac`.
//
// Both programs run on the segment's own interface, so the group's macvlan and its gate work as on
// any other segment. They only choose a way, and the gate decides what passes (ADR 0032).
// cluster/gate/own_mac.py fills the maps.
#include "gate.h"
#include "packet.h"

// The types of neighbour discovery messages and of their options (RFC 4861, section 4).
#define ROUTER_SOLICITATION  133
#define ROUTER_ADVERTISEMENT 134
#define REDIRECT             137
#define SOURCE_LINK_LAYER    1
#define TARGET_LINK_LAYER    2

#define OPTIONS_MAX 192 // More than fit into 1,500 bytes.

#define ARP_SENDER_MAC     (ETH_HLEN + 8)
#define ARP_SENDER_ADDRESS (ETH_HLEN + 14)
#define ARP_TARGET_MAC     (ETH_HLEN + 18)
#define ARP_TARGET_ADDRESS (ETH_HLEN + 24)
#define ICMP6_TYPE         (ETH_HLEN + sizeof(struct ipv6hdr))
#define ICMP6_CHECKSUM     (ICMP6_TYPE + 2)

// A MAC address in the first six bytes, so that one instruction compares or stores it.
typedef __u64 mac_t;

enum owner { OTHER, NODE, GROUP, PEER };
enum end { SOURCE, DESTINATION };

const volatile struct {
	mac_t own_mac, virtual_mac;
	__u64 segment; // The segment's name.
	__u64 group;
} settings;

// The owner of each known address. An IPv4 address is ::ffff:a.b.c.d.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, struct in6_addr);
	__type(value, __u8);
} owners SEC(".maps");

struct relay {
	mac_t holder; // The card that announced the group last, or 0 if that was this node's.
	__u64 packets;
};

// The relay of each segment. The map is pinned and outlives upgrades, so its layout must not change.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, __u64);
	__type(value, struct relay);
} relays SEC(".maps");

// The source MACs that the ruleset tells apart. The entry 0 means that there are too many to list.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__type(key, mac_t);
	__type(value, __u8);
} named SEC(".maps");

static __always_inline struct relay *segment_relay(void)
{
	__u64 segment = settings.segment;

	return bpf_map_lookup_elem(&relays, &segment);
}

// A frame with a VLAN tag belongs to an interface on top of this one.
static __always_inline bool is_tagged(const struct __sk_buff *skb)
{
	return skb->vlan_present && (skb->vlan_tci & 0xfff);
}

// Return the MAC at an offset, or 0 if the frame is too short.
static __always_inline mac_t load_mac(struct __sk_buff *skb, __u32 offset)
{
	mac_t mac = 0;

	bpf_skb_load_bytes(skb, offset, &mac, ETH_ALEN);
	return mac;
}

static __always_inline long store_mac(struct __sk_buff *skb, __u32 offset, mac_t mac)
{
	return bpf_skb_store_bytes(skb, offset, &mac, ETH_ALEN, 0);
}

// Return the type of an IPv6 packet's neighbour discovery message, or 0 if it has none.
static __always_inline __u8 discovery_type(struct __sk_buff *skb)
{
	__u8 protocol, type;

	if (bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, nexthdr), &protocol, 1) ||
	    protocol != IPPROTO_ICMPV6 || bpf_skb_load_bytes(skb, ICMP6_TYPE, &type, 1))
		return 0;
	return type >= ROUTER_SOLICITATION && type <= REDIRECT ? type : 0;
}

// ---- egress --------------------------------------------------------------------------------------

static __always_inline long translate_arp_field(struct __sk_buff *skb, __u32 offset)
{
	if (load_mac(skb, offset) != settings.virtual_mac)
		return 0;
	return store_mac(skb, offset, settings.own_mac);
}

// Translate the option at an offset, and return its length or -1. The function is global so that
// the verifier checks it only once.
__noinline int translate_option(struct __sk_buff *skb, __u32 offset)
{
	mac_t old = settings.virtual_mac, new = settings.own_mac;
	struct {
		__u8 type, length;
	} option;

	if (bpf_skb_load_bytes(skb, offset, &option, sizeof(option)) || !option.length)
		return -1;
	if ((option.type == SOURCE_LINK_LAYER || option.type == TARGET_LINK_LAYER) &&
	    load_mac(skb, offset + sizeof(option)) == old) {
		__u32 difference = bpf_csum_diff((void *)&old, sizeof(old), (void *)&new, sizeof(new), 0);

		if (store_mac(skb, offset + sizeof(option), new) ||
		    bpf_l4_csum_replace(skb, ICMP6_CHECKSUM, 0, difference, 0))
			return -1;
	}
	return option.length * 8;
}

// Translate the options of a neighbour discovery message. Return 0 on success.
static __always_inline long translate_discovery(struct __sk_buff *skb)
{
	__u8 type = discovery_type(skb);
	__u32 offset = ICMP6_TYPE;

	if (!type)
		return 0;
	if (type == ROUTER_SOLICITATION)
		offset += 8;
	else if (type == ROUTER_ADVERTISEMENT)
		offset += 16;
	else
		offset += type == REDIRECT ? 40 : 24;
	for (int options = 0; options < OPTIONS_MAX; options++) {
		if (offset >= skb->len)
			return 0;

		int length = translate_option(skb, offset);
		if (length < 0)
			break;
		offset += length;
	}
	return -1;
}

// A frame from the virtual MAC has passed the gate. It leaves with the card's MAC, or not at all.
SEC("tc")
int hafw_own_mac_egress(struct __sk_buff *skb)
{
	__be16 protocol; // A packet socket may have put anything into skb->protocol.

	if (load_mac(skb, ETH_ALEN) != settings.virtual_mac || is_tagged(skb))
		return VERDICT_NEXT;

	struct relay *relay = segment_relay();
	if (relay)
		relay->holder = 0;
	if (store_mac(skb, ETH_ALEN, settings.own_mac) ||
	    bpf_skb_load_bytes(skb, offsetof(struct ethhdr, h_proto), &protocol, sizeof(protocol)))
		return VERDICT_DROP;
	// A gratuitous reply has the sender's MAC as its target too (RFC 5944, section 4.6).
	if (protocol == bpf_htons(ETH_P_ARP) &&
	    (translate_arp_field(skb, ARP_SENDER_MAC) || translate_arp_field(skb, ARP_TARGET_MAC)))
		return VERDICT_DROP;
	if (protocol == bpf_htons(ETH_P_IPV6) && translate_discovery(skb))
		return VERDICT_DROP;
	return VERDICT_NEXT;
}

// ---- ingress -------------------------------------------------------------------------------------

// Return the owner of a packet's source or destination. What no router would forward is the node's.
static __always_inline enum owner owner_of(struct __sk_buff *skb, enum end end)
{
	struct in6_addr address = {};
	__u8 *bytes = address.in6_u.u6_addr8;
	bool is_routable = false;
	long error;

	address.in6_u.u6_addr16[5] = 0xffff;
	switch (skb->protocol) {
	case bpf_htons(ETH_P_ARP):
		error = bpf_skb_load_bytes(skb, end == SOURCE ? ARP_SENDER_ADDRESS : ARP_TARGET_ADDRESS,
					   &bytes[12], 4);
		break;
	case bpf_htons(ETH_P_IP):
		error = bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, saddr) + 4 * end,
					   &bytes[12], 4);
		is_routable = bytes[12] >> 4 != 0xe && address.in6_u.u6_addr32[3] != INADDR_BROADCAST;
		break;
	case bpf_htons(ETH_P_IPV6):
		error = bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr) + 16 * end,
					   bytes, 16);
		is_routable = bytes[0] != 0xff && !(bytes[0] == 0xfe && (bytes[1] & 0xc0) == 0x80);
		break;
	default:
		return NODE;
	}
	if (error)
		return NODE;

	__u8 *owner = bpf_map_lookup_elem(&owners, &address);
	if (owner)
		return *owner;
	return is_routable ? OTHER : NODE;
}

static __always_inline bool is_arp_or_discovery(struct __sk_buff *skb)
{
	return skb->protocol == bpf_htons(ETH_P_ARP) ||
	       (skb->protocol == bpf_htons(ETH_P_IPV6) && discovery_type(skb));
}

static __always_inline bool is_active(void)
{
	return bpf_ktime_get_boot_ns() < READ_ONCE(gates[settings.group & GROUP_INDEX_MAX].announce_ns);
}

// Learn the holder's MAC from a broadcast or multicast frame, as the hosts do.
static __always_inline int learn_holder(struct __sk_buff *skb)
{
	if (!is_arp_or_discovery(skb) || owner_of(skb, SOURCE) != GROUP || is_active())
		return VERDICT_NEXT;

	struct relay *relay = segment_relay();
	mac_t sender = load_mac(skb, ETH_ALEN);
	bool is_unicast = !(*(__u8 *)&sender & 1);

	if (relay && is_unicast && sender != settings.own_mac)
		relay->holder = sender;
	return VERDICT_DROP; // This node has the address too, so its stack would log a martian.
}

// The macvlan with the virtual MAC takes the frame. If there is none, the stack must ignore it.
static __always_inline int pass_to_gate(struct __sk_buff *skb)
{
	if (store_mac(skb, 0, settings.virtual_mac) || bpf_skb_change_type(skb, PACKET_OTHERHOST))
		return VERDICT_DROP;
	return VERDICT_NEXT;
}

static __always_inline bool is_named(mac_t mac)
{
	mac_t any = 0;

	return bpf_map_lookup_elem(&named, &mac) || bpf_map_lookup_elem(&named, &any);
}

// Send a packet on to the holder. Until one has announced itself, the gate may still accept it.
static __always_inline int relay_to_holder(struct __sk_buff *skb)
{
	struct relay *relay = segment_relay();

	if (!relay)
		return pass_to_gate(skb);

	mac_t holder = READ_ONCE(relay->holder);
	mac_t sender = load_mac(skb, ETH_ALEN);
	if (!holder || holder == sender) // A packet never goes back.
		return pass_to_gate(skb);
	count(&relay->packets);
	// The holder sees only this node's MAC, so it could not apply the rules for a named one.
	if (is_named(sender) || store_mac(skb, 0, holder) || store_mac(skb, ETH_ALEN, settings.own_mac))
		return VERDICT_DROP;
	return bpf_redirect(skb->ifindex, 0);
}

SEC("tc")
int hafw_own_mac_ingress(struct __sk_buff *skb)
{
	if (is_tagged(skb) || skb->pkt_type == PACKET_OTHERHOST)
		return VERDICT_NEXT;
	if (skb->pkt_type != PACKET_HOST)
		return learn_holder(skb);
	if (owner_of(skb, DESTINATION) == NODE)
		return VERDICT_NEXT;
	// ARP and ND are not relayed. They contain the host's MAC, which the port may refuse, and the
	// holder's answer would confirm the host's outdated entry.
	if (is_active() || is_arp_or_discovery(skb))
		return pass_to_gate(skb);
	// This is a probe of the self-test through a BACKUP. The ruleset requires its ticket.
	if (owner_of(skb, SOURCE) == PEER)
		return VERDICT_NEXT;
	return relay_to_holder(skb);
}

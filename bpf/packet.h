// What the programs that parse packets share: header constants, and the tuple of a flow.
#pragma once

#include "common.h"

#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/tcp.h>

// The headers that define these need the C library.
#define AF_INET    2
#define AF_INET6   10
#define IP_MF      0x2000
#define IP_OFFSET  0x1fff
#define IP6_OFFSET 0xfff8
#define IPV4_PLAIN 0x45 // The first byte of a header: version 4, no options.

#define HEADER_BYTES_MAX 256 // How much of a frame is pulled into its linear part.

#define IPV4_TUPLE_BYTES 16

// The key of a flow in one direction. An IPv4 tuple is padded with zeros.
// hafw/kernel/bpf_tuple.py has the same layout for Python.
struct tuple {
	// The bytes protocol, family, 0, 0. They are stored as one word because the hash function
	// reads them as one, and a load that spans several recent stores stalls the CPU.
	__be32 protocol_and_family;
	union {
		__be32 ports; // Source and destination.
		struct {
			__be16 id, type_and_code;
		} echo;
	};
	union {
		struct {
			__be32 source, destination;
			__u64 zero[3];
		} ip4;
		struct {
			struct in6_addr source, destination;
		} ip6;
		__be32 words[8];
	};
};

_Static_assert(sizeof(struct tuple) == 40, "TUPLE_BYTES");

// The first bytes of an IPv6 extension header.
struct extension_header {
	__u8 next_header;
	__u8 length;            // In units of 8 bytes, without the first 8. Not in a fragment header.
	__be16 fragment_offset; // Only in a fragment header.
};

static __always_inline __u32 min(__u32 a, __u32 b)
{
	return a < b ? a : b;
}

static __always_inline void *packet_start(const struct __sk_buff *skb)
{
	return (void *)(long)skb->data;
}

static __always_inline void *packet_end(const struct __sk_buff *skb)
{
	return (void *)(long)skb->data_end;
}

// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Parses the packets that the flow cache can forward: unicast TCP and UDP without IP options, extension headers or fragments.

#pragma once

#include "kernel.h"

enum { ETH_SIZE = sizeof(struct ethhdr), IPV4_SIZE = sizeof(struct iphdr), IPV6_SIZE = sizeof(struct ipv6hdr) };
enum { UDP_SIZE = 8, TCP_SIZE = 20 };
enum { FIN = 1, SYN = 2, RST = 4, ACK = 16 };
// The ECN field (RFC 3168, section 5).
enum { NOT_ECT = 0, ECT_1 = 1, ECT_0 = 2, CE = 3, ECN = 3 };

// The first word of a VXLAN header. Linux drops packets with any other flags (RFC 7348, section 5).
#define VXLAN_FLAGS be32(1 << 27)

// The headers of a VXLAN packet over IPv4 that follow its Ethernet header.
struct vxlan_headers {
	struct iphdr ip;
	__u16 source_port, destination_port, length, check;
	__u32 flags, vni;
};

// The number of bytes that VXLAN over IPv4 adds to a frame.
enum { VXLAN_OVERHEAD = ETH_SIZE + sizeof(struct vxlan_headers) };

// An IPv4 address fills the first word of its array.
struct tuple {
	__u32 source[4], destination[4];
	__u16 source_port, destination_port;
	__u8 protocol, is_ipv6;
	__u16 zero;
} __attribute__((aligned(8)));

struct macs {
	__u32 words[3];
};

// The header fields that must be equal for a packet to use a cache entry.
struct signature {
	struct tuple tuple;
	struct macs macs;
	__u8 ttl, dscp;
	__u16 zero;
};

// The fields of a TCP header, in host byte order.
struct segment {
	__u32 sequence, end, ack;
	__u16 window;
	__u16 offset; // of the header in the frame
};

struct packet {
	struct signature signature;
	struct segment segment;
	__u32 size; // of the IP packet; with segmentation offload, of each segment
	__u8 ecn;
	__u8 control; // TCP's flags FIN, SYN and RST, and ACK if that flag is missing; 0 within an open connection
};

// Returns the frame for direct access, or NULL if its linear part is shorter than `length`.
always_inline void *linear(struct __sk_buff *skb, const __u32 length)
{
	void *data, *end;
	// In C, clang would keep pointers to these two fields, which the verifier rejects.
	asm volatile("%0 = *(u32 *)(%2 + %3); %1 = *(u32 *)(%2 + %4)"
		     : "=&r"(data), "=&r"(end)
		     : "r"(skb), "i"(offset(struct __sk_buff, data)), "i"(offset(struct __sk_buff, data_end))
		     : "memory");
	return data + length <= end ? data : NULL;
}

// Moves the headers of the IP packet at offset `at` into the linear part, because some drivers leave them in pages. TCP's
// payload stays in its pages: pulling any of it would copy the packet's head.
always_inline void pull_ip_headers(struct __sk_buff *skb, const __u32 at, int is_ipv4)
{
	const __u32 end_ipv4 = at + IPV4_SIZE + TCP_SIZE, end_ipv6 = at + IPV6_SIZE + TCP_SIZE;
	if (is_ipv4 ? linear(skb, end_ipv4) : linear(skb, end_ipv6))
		return;
	__u32 end = is_ipv4 ? end_ipv4 : end_ipv6;
	bpf_skb_pull_data(skb, skb->len < end ? skb->len : end);
}

// Moves the headers of the Ethernet frame at offset `at` into the linear part.
always_inline void pull_headers(struct __sk_buff *skb, const __u32 at)
{
	void *data = linear(skb, at + ETH_SIZE);
	pull_ip_headers(skb, at + ETH_SIZE, data && ((struct ethhdr *)(data + at))->h_proto == be16(ETH_P_IP));
}

always_inline int is_whole_ipv4(const struct iphdr *ip)
{
	const __u16 more_fragments_and_offset = be16(0x3fff);
	return ip->version_ihl == 0x45 && !(ip->frag_off & more_fragments_and_offset);
}

always_inline int is_vxlan(const struct vxlan_headers *headers)
{
	return is_whole_ipv4(&headers->ip) && headers->ip.protocol == UDP && headers->flags == VXLAN_FLAGS;
}

always_inline int is_fragment(struct __sk_buff *skb)
{
	const struct ethhdr *eth = linear(skb, ETH_SIZE + IPV4_SIZE);
	if (!eth)
		return 0;
	if (eth->h_proto == be16(ETH_P_IPV6))
		return ((const struct ipv6hdr *)(eth + 1))->nexthdr == IPV6_FRAGMENT;
	return eth->h_proto == be16(ETH_P_IP) && !is_whole_ipv4((const struct iphdr *)(eth + 1));
}

// Returns the outer headers if the frame is VXLAN over IPv4.
always_inline const struct vxlan_headers *vxlan_headers_of(struct __sk_buff *skb)
{
	const struct ethhdr *eth = linear(skb, VXLAN_OVERHEAD);
	if (!eth || eth->h_proto != be16(ETH_P_IP))
		return NULL;
	const struct vxlan_headers *headers = (const void *)(eth + 1);
	return is_vxlan(headers) ? headers : NULL;
}

// Reads the TCP or UDP header at offset `at`. `ip_size` is the size of the IP header before it, and `length` is the length of
// its payload according to that header. Unlike the frame's length, `length` excludes Ethernet padding. `length` is 0 for BIG TCP.
always_inline int parse_transport(struct __sk_buff *skb, const __u32 at, const __u32 ip_size, __u32 length, struct packet *packet)
{
	struct tuple *tuple = &packet->signature.tuple;
	__u32 header_size = UDP_SIZE;
	const __u8 *data;
	if (tuple->protocol == TCP) {
		if (!(data = linear(skb, at + TCP_SIZE)))
			return 0;
		struct segment *segment = &packet->segment;
		header_size = (data[at + 12] >> 4) * 4;
		packet->control = (data[at + 13] & (FIN | SYN | RST | ACK)) ^ ACK;
		segment->sequence = be32(*(const __u32 *)(data + at + 4));
		segment->end = segment->sequence + (length ?: skb->len - at) - header_size + (packet->control & FIN);
		segment->ack = be32(*(const __u32 *)(data + at + 8));
		segment->window = be16(*(const __u16 *)(data + at + 14));
		segment->offset = at;
	} else if (tuple->protocol != UDP) {
		return 0;
	} else if (skb->len >= at + UDP_SIZE + 4) {
		// A datagram that looks like VXLAN is never cached, because the anti-spoofing rules must check the VNI of each such datagram.
		if (!(data = linear(skb, at + UDP_SIZE + 4)) || *(const __u32 *)(data + at + UDP_SIZE) == VXLAN_FLAGS)
			return 0;
	} else if (!(data = linear(skb, at + UDP_SIZE))) {
		return 0;
	}
	// A datagram without a UDP checksum is never cached. Only VXLAN's outer checksum would protect it, and the cache neither writes
	// nor verifies the outer checksum.
	if (tuple->protocol == UDP && !*(const __u16 *)(data + at + 6))
		return 0;
	*(__u32 *)&tuple->source_port = *(const __u32 *)(data + at);
	__u32 segment_size = skb->gso_size;
	packet->size = ip_size + (segment_size ? header_size + segment_size : skb->len - at);
	return 1;
}

// Reads the IP packet at offset `at` into `packet`, which must be zeroed. Returns false if the cache cannot forward it.
always_inline int parse_ip(struct __sk_buff *skb, const __u32 at, __u16 protocol, struct packet *packet)
{
	struct signature *signature = &packet->signature;
	const void *data;
	if (protocol == be16(ETH_P_IP)) {
		if (!(data = linear(skb, at + IPV4_SIZE)))
			return 0;
		const struct iphdr *ip = data + at;
		if (!is_whole_ipv4(ip))
			return 0;
		signature->tuple.source[0] = ip->saddr;
		signature->tuple.destination[0] = ip->daddr;
		signature->tuple.protocol = ip->protocol;
		signature->ttl = ip->ttl;
		signature->dscp = ip->tos & ~ECN;
		packet->ecn = ip->tos & ECN;
		return parse_transport(skb, at + IPV4_SIZE, IPV4_SIZE, ip->tot_len ? be16(ip->tot_len) - IPV4_SIZE : 0, packet);
	}
	if (protocol != be16(ETH_P_IPV6) || !(data = linear(skb, at + IPV6_SIZE)))
		return 0;
	const struct ipv6hdr *ip = data + at;
	__u8 traffic_class = be32(ip->version_class_flow) >> 20;
	__builtin_memcpy(signature->tuple.source, &ip->saddr, 32);
	signature->tuple.protocol = ip->nexthdr;
	signature->tuple.is_ipv6 = 1;
	signature->ttl = ip->hop_limit;
	signature->dscp = traffic_class & ~ECN;
	packet->ecn = traffic_class & ECN;
	return parse_transport(skb, at + IPV6_SIZE, IPV6_SIZE, be16(ip->payload_len), packet);
}

// Reads the Ethernet frame at offset `at` into `packet`, which must be zeroed. Returns false if the cache cannot forward it.
always_inline int parse(struct __sk_buff *skb, const __u32 at, struct packet *packet)
{
	const void *data = linear(skb, at + ETH_SIZE);
	if (!data || skb->vlan_present)
		return 0;
	const struct ethhdr *eth = data + at;
	if (eth->h_dest[0] & 1)
		return 0;
	packet->signature.macs = *(const struct macs *)eth;
	return parse_ip(skb, at + ETH_SIZE, eth->h_proto, packet);
}

// Returns true if a qdisc, such as a bandwidth limit, was configured on the packet's link. Default qdiscs have no handle.
always_inline int has_qdisc(struct __sk_buff *skb)
{
	const struct net_device *link = kernel_field((const struct sk_buff *)skb, dev);
	const struct Qdisc *qdisc = kernel_field(link, qdisc);
	return kernel_field(qdisc, handle) != 0;
}

always_inline int is_bridge_port(struct __sk_buff *skb)
{
	const struct net_device *link = kernel_field((const struct sk_buff *)skb, dev);
	return kernel_field(link, rx_handler) != NULL;
}

// Returns true for ICMP's "fragmentation needed" and "packet too big", after which the kernel lowers a route's MTU.
always_inline int reports_small_mtu(struct __sk_buff *skb)
{
	enum { DESTINATION_UNREACHABLE = 3, FRAGMENTATION_NEEDED = 4, PACKET_TOO_BIG = 2 };
	const __u8 *data = linear(skb, ETH_SIZE + IPV6_SIZE + 1);
	if (!data)
		return 0;
	const __u8 *ip = data + ETH_SIZE;
	if (skb->protocol == be16(ETH_P_IPV6))
		return ((const struct ipv6hdr *)ip)->nexthdr == ICMPV6 && ip[IPV6_SIZE] == PACKET_TOO_BIG;
	return skb->protocol == be16(ETH_P_IP) && ((const struct iphdr *)ip)->protocol == ICMP &&
	       ip[IPV4_SIZE] == DESTINATION_UNREACHABLE && ip[IPV4_SIZE + 1] == FRAGMENTATION_NEEDED;
}

always_inline void reverse(const struct tuple *tuple, struct tuple *reversed)
{
	*reversed = *tuple;
	__builtin_memcpy(reversed->source, tuple->destination, 16);
	__builtin_memcpy(reversed->destination, tuple->source, 16);
	reversed->source_port = tuple->destination_port;
	reversed->destination_port = tuple->source_port;
}

// Compares two structs that are aligned to 8 bytes and have no padding.
#define are_equal(one, other) are_words_equal((const __u64 *)(one), (const __u64 *)(other), sizeof(*(one)) / 8)

always_inline int are_words_equal(const __u64 *one, const __u64 *other, const int count)
{
	__u64 difference = 0;
#pragma unroll
	for (int i = 0; i < count; i++)
		difference |= one[i] ^ other[i];
	return !difference;
}

// Folds a sum into the 16 bits of an Internet checksum (RFC 1071).
always_inline __u16 fold(__u32 sum)
{
	sum = (sum & 0xffff) + (sum >> 16);
	return sum + (sum >> 16);
}

always_inline __u16 sum_of_header(const struct iphdr *ip)
{
	const __u16 *words = (const void *)ip;
	__u32 sum = 0;
#pragma unroll
	for (int i = 0; i < IPV4_SIZE / 2; i++)
		sum += words[i];
	return fold(sum);
}

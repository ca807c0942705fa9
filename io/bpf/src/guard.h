// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// The anti-spoofing checks (guard) on a pod's link. The nftables tables `inet` and `arp` make the same checks, and
// core/dataplane/src/antispoof.rs explains each check. guard.bpf.c runs only these checks, and cache.bpf.c runs them after the flow
// cache.

#pragma once

#include "kernel.h"

// The reasons for dropping a packet. The numbers must match keys.rs.
enum reason { MAC, IPV4, IPV6, ND, RA, REDIRECT, DHCP, TUNNEL, CONTROL, OTHER, ARP };

struct address {
	__u32 family; // ETH_P_IP or ETH_P_IPV6 in network byte order
	__u32 words[4];
};

struct frame {
	__u32 link;
	__u8 mac[6];
	__u16 zero;
};

struct source {
	struct frame frame;
	struct address address;
};

struct denial {
	char link[16];
	__u64 reason;
};

struct count {
	__u64 packets;
	__u64 bytes;
	__u64 last; // nanoseconds since boot
};

#define set(name, of, most)                                                                        \
	struct {                                                                                   \
		__uint(type, BPF_MAP_TYPE_HASH);                                                   \
		__uint(map_flags, BPF_F_NO_PREALLOC);                                              \
		__uint(max_entries, most);                                                         \
		__type(key, of);                                                                   \
		__type(value, __u8);                                                               \
	} name SEC(".maps")

set(frames, struct frame, 65536);
set(sources, struct source, 262144);
set(nodes, struct address, 262144);

// Caches one source address of each family per link, indexed by the low bits of the link's index. Nearly all packets match this
// cache, which saves a hash lookup. Further addresses, and links whose slot is taken, are only in the map `sources`. An update is
// not atomic, so part of an address may briefly be zero. Such a partial address never belongs to another pod.
struct cached_sources {
	__u32 link;
	__u8 mac[6];
	__u16 families; // WITH_IPV4 and WITH_IPV6: which addresses are set
	__u32 ipv4;
	struct in6_addr ipv6;
};

_Static_assert(sizeof(struct cached_sources) == 32, "as in keys.rs");

enum { WITH_IPV4 = 1, WITH_IPV6 = 2, SOURCE_SLOTS = 65536 };

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, SOURCE_SLOTS);
	__type(key, __u32);
	__type(value, struct cached_sources);
} source_cache SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 65536);
	__type(key, struct denial);
	__type(value, struct count);
} denied SEC(".maps");

// Marks each TCP and UDP port that a tunnel uses, or that only nodes may use. The index is the port in network byte order, because
// before Linux 7.0 the verifier does not know the range of a byte-swapped number.
enum { TUNNEL_PORT = 1, CONTROL_PORT = 2 };
__u8 ports[2][65536] SEC(".data.ports") = { { 0 } };

// The transport header.
struct layer {
	__u32 at; // offset in the packet
	__u8 protocol;
	__u8 fragment; // not the first fragment: it has no transport header
	__u16 source; // source port, or ICMP type and code
	__u16 destination;
};

always_inline void count(const struct net_device *link, __u64 reason, __u32 bytes)
{
	struct denial key = { .reason = reason };
	bpf_probe_read_kernel_str(key.link, sizeof(key.link), link->name);
	struct count *counted = bpf_map_lookup_elem(&denied, &key);
	if (!counted) {
		struct count none = {};
		bpf_map_update_elem(&denied, &key, &none, BPF_NOEXIST);
		counted = bpf_map_lookup_elem(&denied, &key);
	}
	if (counted) {
		__sync_fetch_and_add(&counted->packets, 1);
		__sync_fetch_and_add(&counted->bytes, bytes);
		counted->last = bpf_ktime_get_boot_ns();
	}
}

// Skips IPv6 extension headers (RFC 8200, section 4.1). Returns false if one cannot be read or there are more than eight.
always_inline int skip_extensions(const struct bpf_dynptr *packet, struct layer *layer)
{
	enum { HOP_BY_HOP = 0, ROUTING = 43, FRAGMENT = 44, AUTHENTICATION = 51, DESTINATION = 60 };
	for (int i = 0; i <= 8; i++) {
		struct {
			__u8 next;
			__u8 length;
			__u16 offset;
		} header;
		__u8 this = layer->protocol;
		if (this != HOP_BY_HOP && this != ROUTING && this != FRAGMENT && this != AUTHENTICATION &&
		    this != DESTINATION)
			return 1;
		if (bpf_dynptr_read(&header, sizeof(header), packet, layer->at, 0))
			return 0;
		layer->protocol = header.next;
		if (this == FRAGMENT && (header.offset & be16(0xfff8))) {
			layer->fragment = 1;
			return 1;
		}
		if (this == FRAGMENT)
			layer->at += 8;
		else if (this == AUTHENTICATION)
			layer->at += (header.length + 2) * 4;
		else
			layer->at += (header.length + 1) * 8;
	}
	return 0;
}

always_inline int has_ports(const struct layer *layer)
{
	return !layer->fragment && (layer->protocol == TCP || layer->protocol == UDP ||
				    layer->protocol == ICMP || layer->protocol == ICMPV6);
}

// Reads the first four bytes of a TCP, UDP or ICMP header. Returns false if the packet is too short.
always_inline int read_ports(const struct bpf_dynptr *packet, struct layer *layer)
{
	return !has_ports(layer) || !bpf_dynptr_read(&layer->source, 4, packet, layer->at, 0);
}

always_inline void read_ipv4(const struct iphdr *ip, __u32 at, struct layer *layer)
{
	layer->protocol = ip->protocol;
	layer->fragment = (ip->frag_off & be16(0x1fff)) != 0;
	layer->at = at + (ip->version_ihl & 15) * 4;
}

always_inline __u8 port_kind(const struct layer *layer)
{
	if (layer->fragment || (layer->protocol != TCP && layer->protocol != UDP))
		return 0;
	return ports[layer->protocol == UDP][layer->destination];
}

// Returns the first bytes of a frame for direct access, and the end of its linear data. NULL if the frame is shorter.
always_inline void *head(struct __sk_buff *skb, __u32 length, void **end)
{
	for (int i = 0; i < 2; i++) {
		void *data = (void *)(long)skb->data;
		*end = (void *)(long)skb->data_end;
		// The verifier accepts only a comparison of the unmodified pointers.
		asm volatile("" : "+r"(data), "+r"(*end));
		if (likely(data + length <= *end))
			return data;
		if (i == 0 && bpf_skb_pull_data(skb, length))
			return NULL;
	}
	return NULL;
}

// Whether the nftables rules of table bridge check this frame. Those rules check all frames of a bridge port except those to
// the bridge group addresses, which pass no bridge hook (net/bridge/br_input.c, `br_handle_frame`).
always_inline int is_bridged(struct __sk_buff *skb, const struct net_device *link)
{
	void *end;
	if (!link->rx_handler)
		return 0;
	if (skb->protocol != be16(ETH_P_IP) && skb->protocol != be16(ETH_P_IPV6))
		return 1;
	struct ethhdr *eth = head(skb, sizeof(*eth), &end);
	if (!eth)
		return 0;
	// 01:80:c2:00:00:0x
	const __u8 *to = eth->h_dest;
	return to[0] != 0x01 || to[1] != 0x80 || to[2] != 0xc2 || to[3] || to[4] || to[5] & 0xf0;
}

// Without the cast, the verifier searches the names of all kernel types on each code path that calls this function, which slows the
// agent's start.
always_inline struct net_device *link_of(struct __sk_buff *skb)
{
	const struct sk_buff *frame = bpf_rdonly_cast(bpf_cast_to_kern_ctx(skb), kernel_type(struct sk_buff));
	return frame->dev;
}

noinline int deny(struct __sk_buff *skb, __u64 reason)
{
	struct net_device *link = link_of(skb);
	if (is_bridged(skb, link))
		return TC_ACT_UNSPEC;
	count(link, reason, skb->len);
	return TC_ACT_SHOT;
}

// Whether the target address of a neighbor solicitation or advertisement is the pod's own (RFC 4861, sections 4.3 and 4.4).
always_inline int is_own_target(const struct bpf_dynptr *packet, const struct layer *layer, const struct source *from)
{
	struct source claimed = *from;
	if (bpf_dynptr_read(claimed.address.words, 16, packet, layer->at + 8, 0))
		return 0;
	return bpf_map_lookup_elem(&sources, &claimed) != NULL;
}

always_inline __u8 icmp_type(const struct layer *layer)
{
	return *(const __u8 *)&layer->source;
}

// Whether a packet from `::` is one that a host sends before it has a usable address: MLD, a router solicitation, or
// duplicate address detection for an address of its own (RFC 4862, section 5.4).
always_inline int may_be_unspecified(struct __sk_buff *skb, const struct source *from, const struct layer *layer)
{
	const __u32 *words = from->address.words;
	if (layer->fragment || layer->protocol != ICMPV6 || words[0] | words[1] | words[2] | words[3])
		return 0;
	__u8 type = icmp_type(layer);
	struct bpf_dynptr packet;
	if (type == 143 || type == 131 || type == 132 || type == 133)
		return 1;
	return type == 135 && !bpf_dynptr_from_skb(skb, 0, &packet) && is_own_target(&packet, layer, from);
}

noinline int unknown_source(struct __sk_buff *skb, const struct source *from, const struct layer *layer)
{
	if (is_bridged(skb, link_of(skb)))
		return TC_ACT_UNSPEC;
	if (!bpf_map_lookup_elem(&frames, &from->frame))
		return deny(skb, MAC);
	if (from->address.family == be16(ETH_P_IP))
		return deny(skb, IPV4);
	return may_be_unspecified(skb, from, layer) ? TC_ACT_UNSPEC : deny(skb, IPV6);
}

noinline int discovery(struct __sk_buff *skb, const struct source *from, const struct layer *layer)
{
	struct bpf_dynptr packet;
	switch (icmp_type(layer)) {
	case 134:
		return deny(skb, RA);
	case 136:
		if (bpf_dynptr_from_skb(skb, 0, &packet) || !is_own_target(&packet, layer, from))
			return deny(skb, ND);
		break;
	case 137:
		return deny(skb, REDIRECT);
	}
	return TC_ACT_UNSPEC;
}

always_inline int is_same(const __u32 *one, const __u32 *other)
{
	return one[0] == other[0] && one[1] == other[1] && one[2] == other[2] && one[3] == other[3];
}

always_inline int is_node(const struct address *of)
{
	return bpf_map_lookup_elem(&nodes, of) != NULL;
}

// Denies a packet to a reserved port if it is addressed to a node.
noinline int to_reserved_port(struct __sk_buff *skb, __u64 reason)
{
	struct address to = { .family = (__u16)skb->protocol };
	struct bpf_dynptr packet;
	int ipv4 = to.family == be16(ETH_P_IP);
	__u32 at = sizeof(struct ethhdr);
	at += ipv4 ? offset(struct iphdr, daddr) : offset(struct ipv6hdr, daddr);
	if (bpf_dynptr_from_skb(skb, 0, &packet) || bpf_dynptr_read(to.words, ipv4 ? 4 : 16, &packet, at, 0))
		return deny(skb, OTHER);
	return is_node(&to) ? deny(skb, reason) : TC_ACT_UNSPEC;
}

// Checks that the sender addresses in an ARP packet belong to the pod. Linux ignores packets whose addresses have other lengths
// (net/ipv4/arp.c, `arp_rcv`).
noinline int check_arp(struct __sk_buff *skb)
{
	enum { SENDER_MAC = 8, SENDER_IP = 14, TARGET_IP = 24 };
	const __u32 at = sizeof(struct ethhdr);
	struct source claimed = { .frame.link = skb->ifindex, .address.family = be16(ETH_P_IP) };
	struct bpf_dynptr packet;
	__u32 *address = claimed.address.words;
	if (bpf_dynptr_from_skb(skb, 0, &packet) || bpf_dynptr_read(claimed.frame.mac, 6, &packet, at + SENDER_MAC, 0) ||
	    bpf_dynptr_read(address, 4, &packet, at + SENDER_IP, 0))
		return deny(skb, OTHER);
	// An ARP probe has no sender IP address. A pod may probe only for its own address (RFC 5227, section 2.1.1).
	if (!*address && bpf_dynptr_read(address, 4, &packet, at + TARGET_IP, 0))
		return deny(skb, OTHER);
	// Docker 28 announces the address 0.0.0.0 whenever a container starts. That packet is not a forgery, so it is not counted as denied.
	if (!*address)
		return is_bridged(skb, link_of(skb)) ? TC_ACT_UNSPEC : TC_ACT_SHOT;
	return bpf_map_lookup_elem(&sources, &claimed) ? TC_ACT_UNSPEC : deny(skb, ARP);
}

// Makes all checks on a packet that a pod sends.
noinline int check(struct __sk_buff *skb)
{
	struct source from = { .frame.link = skb->ifindex };
	struct layer layer = {};
	struct bpf_dynptr packet;
	void *end;
	__u16 family = skb->protocol;
	from.address.family = family;
	if (skb->vlan_present && skb->vlan_tci & 0xfff)
		return deny(skb, OTHER);
	if (family == be16(ETH_P_IP)) {
		struct ethhdr *eth = head(skb, sizeof(*eth) + sizeof(struct iphdr), &end);
		if (!eth)
			return deny(skb, OTHER);
		struct iphdr *ip = (void *)(eth + 1);
		__builtin_memcpy(from.frame.mac, eth->h_source, 6);
		from.address.words[0] = ip->saddr;
		read_ipv4(ip, sizeof(*eth), &layer);
	} else if (family == be16(ETH_P_IPV6)) {
		struct ethhdr *eth = head(skb, sizeof(*eth) + sizeof(struct ipv6hdr), &end);
		if (!eth)
			return deny(skb, OTHER);
		struct ipv6hdr *ip = (void *)(eth + 1);
		__builtin_memcpy(from.frame.mac, eth->h_source, 6);
		__builtin_memcpy(from.address.words, ip->saddr.words, 16);
		layer.protocol = ip->nexthdr;
		layer.at = sizeof(*eth) + sizeof(*ip);
	} else {
		return family == be16(ETH_P_ARP) ? check_arp(skb) : deny(skb, OTHER);
	}
	if (bpf_dynptr_from_skb(skb, 0, &packet))
		return deny(skb, OTHER);
	if (family == be16(ETH_P_IPV6) && !skip_extensions(&packet, &layer))
		return deny(skb, OTHER);
	if (!read_ports(&packet, &layer))
		return deny(skb, OTHER);
	if (!bpf_map_lookup_elem(&sources, &from))
		return unknown_source(skb, &from, &layer);
	if (layer.fragment)
		return TC_ACT_UNSPEC;
	if (layer.protocol == UDP) {
		__u16 server = family == be16(ETH_P_IP) ? be16(67) : be16(547);
		__u16 client = family == be16(ETH_P_IP) ? be16(68) : be16(546);
		if (layer.source == server || layer.destination == client)
			return deny(skb, DHCP);
	} else if (layer.protocol == ICMP && family == be16(ETH_P_IP)) {
		return icmp_type(&layer) == 5 ? deny(skb, REDIRECT) : TC_ACT_UNSPEC;
	} else if (layer.protocol == ICMPV6 && family == be16(ETH_P_IPV6)) {
		return discovery(skb, &from, &layer);
	}
	__u8 port = port_kind(&layer);
	return port ? to_reserved_port(skb, port & TUNNEL_PORT ? TUNNEL : CONTROL) : TC_ACT_UNSPEC;
}

// Whether this is TCP or UDP to a port that is not reserved, and not DHCP.
always_inline int is_plain(__u8 protocol, const __u16 *port, __u16 server, __u16 client)
{
	if (protocol == TCP)
		return !ports[0][port[1]];
	return protocol == UDP && port[0] != server && port[1] != client && !ports[1][port[1]];
}

always_inline int has_mac(const struct cached_sources *cached, const __u8 *mac)
{
	return *(const __u32 *)cached->mac == *(const __u32 *)mac &&
	       *(const __u16 *)(cached->mac + 4) == *(const __u16 *)(mac + 4);
}

always_inline int is_plain_ipv4(const struct cached_sources *cached, const struct ethhdr *eth, const void *end)
{
	const struct iphdr *ip = (const void *)(eth + 1);
	const __u16 *port = (const void *)(ip + 1);
	return (const void *)(port + 2) <= end && cached->families & WITH_IPV4 && cached->ipv4 == ip->saddr &&
	       has_mac(cached, eth->h_source) && ip->version_ihl == 0x45 &&
	       !(ip->frag_off & be16(0x1fff)) && is_plain(ip->protocol, port, be16(67), be16(68));
}

always_inline int is_plain_ipv6(const struct cached_sources *cached, const struct ethhdr *eth, const void *end)
{
	const struct ipv6hdr *ip = (const void *)(eth + 1);
	const __u16 *port = (const void *)(ip + 1);
	return (const void *)(port + 2) <= end && cached->families & WITH_IPV6 &&
	       is_same(cached->ipv6.words, ip->saddr.words) && has_mac(cached, eth->h_source) &&
	       is_plain(ip->nexthdr, port, be16(547), be16(546));
}

// Checks a packet that a pod sends. Nearly all packets are TCP or UDP from a cached source, and need no other check.
always_inline int guard_pod(struct __sk_buff *skb)
{
	__u32 place = skb->ifindex % SOURCE_SLOTS;
	const struct cached_sources *cached = bpf_map_lookup_elem(&source_cache, &place);
	const struct ethhdr *eth = (const void *)(long)skb->data;
	const void *end = (const void *)(long)skb->data_end;
	if (!cached || cached->link != skb->ifindex || skb->vlan_present)
		return check(skb);
	if (skb->protocol == be16(ETH_P_IP) && likely(is_plain_ipv4(cached, eth, end)))
		return TC_ACT_UNSPEC;
	if (skb->protocol == be16(ETH_P_IPV6) && likely(is_plain_ipv6(cached, eth, end)))
		return TC_ACT_UNSPEC;
	return check(skb);
}

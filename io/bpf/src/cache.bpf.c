// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// The programs of the flow cache: one for the ingress and one for the egress of each kind of link.
// docs/decisions/0035-fast-path-flow-cache.md explains the design.
//
// This file is compiled twice. With WITH_GUARD, the program for a pod's ingress also runs the anti-spoofing checks (guard.h), which
// needs Linux 6.4.

#include "learn.h"
#include "peers.h"
#ifdef WITH_GUARD
#include "guard.h"
#endif

char LICENSE[] SEC("license") = "GPL";

// Returns true if IPsec has decrypted the packet. The cache must not learn from such a packet, because unencrypted packets would
// then match the entry.
always_inline int was_decrypted(struct __sk_buff *skb)
{
	return has_kernel_constant(enum skb_ext_id, SKB_EXT_SEC_PATH) &&
	       kernel_field((const struct sk_buff *)skb, active_extensions) & 1 << kernel_constant(enum skb_ext_id, SKB_EXT_SEC_PATH);
}

// Marks a segment of a young connection, so that the following programs skip it. `arrival` is the `tc_index` that the uplink's
// program gave the packet.
always_inline void pass_young(struct __sk_buff *skb, const struct packet *packet, const enum link_kind kind, __u32 arrival)
{
	__u32 generation = current_generation();
	if (kind == TUNNEL_LINK && arrival == plain_vxlan_mark(generation))
		learn_incoming(skb, packet, generation);
	if (kind == POD_LINK)
		count_miss();
	skb->tc_index = kind == POD_LINK ? YOUNG_FROM_POD : YOUNG;
}

// Forwards a frame if its flow is cached. Otherwise returns TC_ACT_UNSPEC, which leaves the frame to the kernel.
noinline int at_ingress(struct __sk_buff *skb, const enum link_kind kind)
{
	struct packet packet = {};
	struct action action;
	__u32 arrival = skb->tc_index;
	skb->tc_index = 0;
	pull_headers(skb, 0);
	if (!parse(skb, 0, &packet)) {
		if (kind == UPLINK && reports_small_mtu(skb))
			__sync_fetch_and_add(&mtu_changes, 1);
		return TC_ACT_UNSPEC;
	}
	if (find_action(skb, &packet, NULL, &action))
		return action.delivery == ENCAPSULATED ? encapsulate(skb, &packet, &action) : deliver(skb, &packet, &action, 0);
	if (is_young(&packet, 1))
		pass_young(skb, &packet, kind, arrival);
	else if (kind != UPLINK || !was_decrypted(skb))
		observe(skb, &packet, kind, arrival);
	return TC_ACT_UNSPEC;
}

// Reads a TCP segment. `has_ethernet` is false on a link whose packets begin with their IP header.
always_inline int parse_segment(struct __sk_buff *skb, const int has_ethernet, struct packet *packet)
{
	int is_parsed = has_ethernet ? parse(skb, 0, packet) : parse_ip(skb, 0, skb->protocol, packet);
	return is_parsed && packet->signature.tuple.protocol == TCP;
}

// Passes a packet that the cache has not forwarded to the kernel, unless it is a stray reset of a cached connection.
noinline int to_kernel(struct __sk_buff *skb, const int has_ethernet)
{
	struct packet packet = {};
	return !parse_segment(skb, has_ethernet, &packet) || check_segment(skb, &packet) ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

always_inline int forward(struct __sk_buff *skb, const enum link_kind kind)
{
	int verdict = at_ingress(skb, kind);
	return verdict == TC_ACT_UNSPEC && !is_marked_young(skb->tc_index) ? to_kernel(skb, 1) : verdict;
}

// Delivers a VXLAN packet to its pod, if the kernel has already accepted a packet of that flow with the same outer headers. Passes
// the packets of young connections to the peer cache.
noinline int from_vxlan(struct __sk_buff *skb)
{
	struct packet packet = {};
	struct action action;
	struct sender sender;
	pull_headers(skb, VXLAN_OVERHEAD);
	const struct vxlan_headers *outer = vxlan_headers_of(skb);
	if (!outer || sum_of_header(&outer->ip) != 0xffff || be16(outer->ip.tot_len) != skb->len - ETH_SIZE)
		return TC_ACT_UNSPEC;
	__u8 ecn = outer->ip.tos & ECN;
	read_sender(outer, &sender);
	if (!parse(skb, VXLAN_OVERHEAD, &packet))
		return TC_ACT_UNSPEC;
	// The VXLAN device handles the unusual combinations of RFC 6040, section 4.2.
	if (ecn == CE ? packet.ecn == NOT_ECT : ecn == ECT_1 && packet.ecn != ECT_1)
		return TC_ACT_UNSPEC;
	if (!find_action(skb, &packet, &sender, &action))
		return ecn != CE && is_young(&packet, 0) ? from_peer(skb, &packet, &sender) : TC_ACT_UNSPEC;
	if (!decapsulate(skb, &packet.signature.tuple))
		return TC_ACT_UNSPEC;
	return deliver(skb, &packet, &action, ecn == CE);
}

// The cache can run before the anti-spoofing checks, because a cache entry matches only the link, MAC addresses and IP addresses of
// a packet that passed those checks.
#ifdef WITH_GUARD
SEC("tc") int tartan_pod(struct __sk_buff *skb)
{
	int verdict = at_ingress(skb, POD_LINK);
	if (verdict == TC_ACT_UNSPEC)
		verdict = guard_pod(skb);
	return verdict == TC_ACT_UNSPEC && !is_marked_young(skb->tc_index) ? to_kernel(skb, 1) : verdict;
}
#else
SEC("tc") int tartan_from_pod(struct __sk_buff *skb)
{
	return forward(skb, POD_LINK);
}
#endif

SEC("tc") int tartan_tunnel(struct __sk_buff *skb)
{
	return forward(skb, TUNNEL_LINK);
}

SEC("tc") int tartan_uplink(struct __sk_buff *skb)
{
	skb->tc_index = 0;
	if (skb->pkt_type != PACKET_HOST)
		return TC_ACT_UNSPEC;
	pull_headers(skb, 0);
	if (!vxlan_headers_of(skb))
		return forward(skb, UPLINK);
	if (skb->ifindex != settings.decapsulating_link)
		return TC_ACT_UNSPEC;
	int verdict = from_vxlan(skb);
	if (verdict == TC_ACT_UNSPEC && !was_decrypted(skb))
		skb->tc_index = plain_vxlan_mark(current_generation());
	return verdict;
}

SEC("tc") int tartan_to_pod(struct __sk_buff *skb)
{
	at_egress(skb, POD_LINK);
	return TC_ACT_UNSPEC;
}

SEC("tc") int tartan_to_tun(struct __sk_buff *skb)
{
	if (is_marked_young(skb->tc_index))
		return to_peer(skb);
	at_egress(skb, TUNNEL_LINK);
	return TC_ACT_UNSPEC;
}

SEC("tc") int tartan_to_up(struct __sk_buff *skb)
{
	__u32 number = skb->tc_index;
	if ((number & ~(TO_PEER - 1)) == TO_PEER) {
		skb->tc_index = 0;
		learn_outgoing(skb, number);
	} else {
		at_egress(skb, UPLINK);
	}
	return TC_ACT_UNSPEC;
}

// No flows are cached on the links of the sleeve (userspace tunnel). The programs on these links only track the sequence numbers of
// TCP connections that were cached on another path.
always_inline int from_sleeve(struct __sk_buff *skb, const int has_ethernet)
{
	skb->tc_index = 0;
	pull_ip_headers(skb, has_ethernet ? ETH_SIZE : 0, skb->protocol == be16(ETH_P_IP));
	return to_kernel(skb, has_ethernet);
}

always_inline int to_sleeve(struct __sk_buff *skb, const int has_ethernet)
{
	struct packet packet = {};
	if (parse_segment(skb, has_ethernet, &packet))
		finish_segment(skb, &packet, skb->tc_index);
	return TC_ACT_UNSPEC;
}

SEC("tc") int tartan_sleeve(struct __sk_buff *skb)
{
	return from_sleeve(skb, 0);
}

SEC("tc") int tartan_to_sl(struct __sk_buff *skb)
{
	return to_sleeve(skb, 0);
}

SEC("tc") int tartan_segment(struct __sk_buff *skb)
{
	return from_sleeve(skb, 1);
}

SEC("tc") int tartan_to_seg(struct __sk_buff *skb)
{
	return to_sleeve(skb, 1);
}

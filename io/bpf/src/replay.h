// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Forwards a packet of a cached flow, by repeating what the kernel did to an earlier packet.

#pragma once

#include "changes.h"
#include "tcp.h"

// A datagram that the kernel delivers to a pod waits in queues, and a later datagram from the cache could overtake it. The cache
// therefore takes over a UDP flow only after the flow has paused for PAUSE_NS, or at the latest after MAX_WAIT_NS.
enum { PAUSE_NS = 100000, MAX_WAIT_NS = 10000000 };

// Returns true if a flow still has the conntrack entry that its action was learned from, and conntrack need not see the packet.
// Reading the entry's memory is several times faster than a lookup.
noinline int is_still_tracked(const struct packet *packet, const struct action *action)
{
	const struct tracking *tracking = &action->tracking;
	struct timestamps timestamps;
	if (bpf_probe_read_kernel(&timestamps, sizeof(timestamps), tracking->timestamps) ||
	    (timestamps.start ^ action->connection) << 16 || timestamps.stop)
		return 0;
	if (action->tuple.protocol == UDP)
		return !becomes_stream(tracking->entry);
	struct tuple original = packet->signature.tuple;
	if (action->is_reply)
		reverse(&action->tuple, &original);
	struct sequences *known = bpf_map_lookup_elem(&sequences_v1, &original);
	// After a reset, a new connection with the same ports reuses the conntrack entry. That connection must not use the cached actions
	// of the previous connection.
	return known && !known->awaits_relaxing && kernel_field(tracking->entry, proto.tcp.state) == TCP_CONNTRACK_ESTABLISHED &&
	       follow(known, action->is_reply, packet);
}

// Copies the packet's cached action to `action`. Returns false if the packet has no valid cache entry. `sender` is set for a packet
// that is still encapsulated.
always_inline int find_action(struct __sk_buff *skb, const struct packet *packet, const struct sender *sender,
			      struct action *action)
{
	struct place place;
	// Conntrack must see all packets that open or close a connection.
	if (packet->control || !locate(&packet->signature.tuple, &place))
		return 0;
	__u32 slot = find_slot(&place);
	if (slot == NO_SLOT)
		return 0;
	__u64 now = bpf_ktime_get_coarse_ns();
	struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	if (!entry || age_of(hint_of(&place, slot), now) >= LEASE_TICKS)
		return 0;
	struct flow *flow = &entry->flow;
	__u32 from = skb->ifindex, segments = skb->gso_segs, generation = current_generation();
	bpf_spin_lock(&entry->lock);
	if (!generation || flow->generation != generation ||
	    (int)((now >> TICK_SHIFT) - flow->expires) >= 0 || packet->size > flow->max_size ||
	    !are_equal(&flow->signature, &packet->signature) ||
	    !(sender ? are_equal(&flow->sender, sender) && flow->action.delivery == INTO_POD : flow->from == from)) {
		bpf_spin_unlock(&entry->lock);
		return 0;
	}
	*action = flow->action;
	__u16 observed = flow->last_change;
	flow->action.next_id += segments ?: 1;
	bpf_spin_unlock(&entry->lock);
	if (observed != (__u16)settings.last_change && is_outdated(&packet->signature, action, from, observed))
		return 0;
	if (action->last_learned) {
		__u32 time = bpf_ktime_get_ns();
		if (time - action->last_learned < PAUSE_NS && time - action->first_learned < MAX_WAIT_NS)
			return 0;
		// This write needs no lock. If another flow has taken the entry meanwhile, that flow only skips its wait for a pause.
		flow->action.last_learned = 0;
	}
	return is_still_tracked(packet, action);
}

always_inline int rewrite_ipv4(struct __sk_buff *skb, const __u32 l3, const struct action *action, int is_congested)
{
	void *data = linear(skb, l3 + IPV4_SIZE + 4);
	if (!data)
		return 0;
	struct iphdr *ip = data + l3;
	const __u16 *words = (const void *)ip;
	// An incremental update (RFC 1624) keeps a wrong checksum wrong.
	__u32 sum = (__u16)~ip->check + (__u16)~words[0] + (__u16)~words[4];
	ip->ttl -= action->hops;
	if (is_congested)
		ip->tos |= CE;
	sum += words[0] + words[4];
	if (action->is_translated) {
		ip->saddr = action->tuple.source[0];
		ip->daddr = action->tuple.destination[0];
		*(__u32 *)(ip + 1) = *(const __u32 *)&action->tuple.source_port;
		sum += action->address_change;
	}
	ip->check = ~fold(sum);
	return 1;
}

always_inline int rewrite_ipv6(struct __sk_buff *skb, const __u32 l3, const struct action *action, int is_congested)
{
	void *data = linear(skb, l3 + IPV6_SIZE + 4);
	if (!data)
		return 0;
	struct ipv6hdr *ip = data + l3;
	const __u16 *words = (const void *)ip;
	__u32 change = (__u16)~words[0] + (__u16)~words[3];
	ip->hop_limit -= action->hops;
	if (is_congested)
		ip->version_class_flow |= be32(CE << 20);
	change += words[0] + words[3];
	if (action->is_translated) {
		__builtin_memcpy(&ip->saddr, action->tuple.source, 32);
		*(__u32 *)(ip + 1) = *(const __u32 *)&action->tuple.source_port;
		change += action->address_change;
	}
	// Updates the packet checksum from the network card (CHECKSUM_COMPLETE). Unlike IPv4, IPv6 has no header checksum that would
	// cancel out these changes.
	bpf_csum_update(skb, change);
	return 1;
}

// Applies forwarding and NAT to the frame at offset `at`.
always_inline int rewrite(struct __sk_buff *skb, const __u32 at, const struct packet *packet, const struct action *action,
			  int is_congested)
{
	const struct tuple *old = &packet->signature.tuple;
	const __u32 l3 = at + ETH_SIZE;
	void *data = linear(skb, l3);
	if (!data)
		return 0;
	*(struct macs *)(data + at) = action->macs;
	((struct ethhdr *)(data + at))->h_proto = old->is_ipv6 ? be16(ETH_P_IPV6) : be16(ETH_P_IP);
	if (!(old->is_ipv6 ? rewrite_ipv6(skb, l3, action, is_congested) : rewrite_ipv4(skb, l3, action, is_congested)))
		return 0;
	if (!action->is_translated)
		return 1;
	__u32 check = l3 + (old->is_ipv6 ? IPV6_SIZE : IPV4_SIZE) + (old->protocol == UDP ? 6 : 16);
	__u32 flags = old->protocol == UDP ? BPF_F_MARK_MANGLED_0 : 0;
	__u32 old_ports = *(const __u32 *)&old->source_port, new_ports = *(const __u32 *)&action->tuple.source_port;
	return !bpf_l4_csum_replace(skb, check, 0, action->address_change, flags | BPF_F_PSEUDO_HDR) &&
	       !bpf_l4_csum_replace(skb, check, old_ports, new_ports, flags | sizeof(old_ports));
}

// Counts a packet for the flow log. Returns false if there is no room for its connection.
always_inline int count_for_connection(const struct action *action, __u32 size)
{
	static const struct bytes none = {};
	struct bytes *bytes = bpf_map_lookup_elem(&connection_bytes, &action->connection);
	if (!bytes) {
		bpf_map_update_elem(&connection_bytes, &action->connection, &none, BPF_NOEXIST);
		if (!(bytes = bpf_map_lookup_elem(&connection_bytes, &action->connection)))
			return 0;
	}
	__sync_fetch_and_add(action->is_reply ? &bytes->received : &bytes->sent, size);
	return 1;
}

always_inline void count_hit(const struct action *action, __u32 size)
{
	struct observation *counters = this_processor();
	if (!counters)
		return;
	counters->hits++;
	counters->bytes += size;
	if (settings.counts_bytes && !count_for_connection(action, size))
		counters->uncounted++;
}

always_inline int send_through(struct __sk_buff *skb, const struct action *action, __u32 link)
{
	skb->mark = action->mark;
	skb->priority = action->priority;
	skb->tc_index = CACHED;
	return bpf_redirect(link, 0);
}

// Forwards a frame without adding VXLAN headers.
noinline int deliver(struct __sk_buff *skb, const struct packet *packet, const struct action *action, int is_congested)
{
	if (!rewrite(skb, 0, packet, action, is_congested))
		return TC_ACT_SHOT;
	count_hit(action, skb->len - ETH_SIZE);
	if (action->delivery != INTO_POD)
		return send_through(skb, action, action->link);
	// A bridge port receives frames as PACKET_OTHERHOST.
	if (skb->pkt_type != PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(action->link, 0);
}

// Inserts room for VXLAN's headers after the Ethernet header. Returns false for a packet that the pod has already encapsulated, which
// must go through the VXLAN device instead.
always_inline int make_room_for_vxlan(struct __sk_buff *skb)
{
	const __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 |
			    BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_SIZE);
	return !bpf_skb_adjust_room(skb, VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, flags);
}

// Fills in the outer fields that differ between packets. `size` is that of the outer IP packet, and `ecn` is the inner packet's.
always_inline void complete_vxlan(struct vxlan_headers *outer, __u32 size, __u8 ecn, __u16 id)
{
	// RFC 6040, section 4.1, as Linux implements it (include/net/inet_ecn.h, `INET_ECN_encapsulate`).
	outer->ip.tos |= ecn == CE ? ECT_0 : ecn;
	outer->ip.tot_len = be16(size);
	outer->ip.id = be16(id);
	outer->ip.check = ~sum_of_header(&outer->ip);
	outer->length = be16(size - IPV4_SIZE);
}

noinline int encapsulate(struct __sk_buff *skb, const struct packet *packet, const struct action *action)
{
	__u32 inner_size = skb->len - ETH_SIZE, size = inner_size + VXLAN_OVERHEAD;
	if (size > 0xffff || !make_room_for_vxlan(skb))
		return deliver(skb, packet, action, 0);
	struct ethhdr *eth;
	if (!rewrite(skb, VXLAN_OVERHEAD, packet, action, 0) || !(eth = linear(skb, VXLAN_OVERHEAD)))
		return TC_ACT_SHOT;
	struct vxlan_headers *outer = (void *)(eth + 1);
	*eth = action->outer_eth;
	*outer = action->outer;
	complete_vxlan(outer, size, packet->ecn, action->next_id);
	count_hit(action, inner_size);
	return send_through(skb, action, action->uplink);
}

// Removes the VXLAN headers. Returns false if this kernel cannot do that for the packet, which is then unchanged.
always_inline int decapsulate(struct __sk_buff *skb, const struct tuple *inner)
{
	// Before Linux 6.3, `bpf_skb_adjust_room` rejects BPF_F_ADJ_ROOM_DECAP_L3_IPV6.
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | (inner->is_ipv6 ? BPF_F_ADJ_ROOM_DECAP_L3_IPV6 : 0);
	if (bpf_skb_adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, flags | BPF_F_ADJ_ROOM_DECAP_L4_UDP)) {
		// Without BPF_F_ADJ_ROOM_DECAP_L4_UDP, packets merged by GRO stay marked as tunnel packets, and the pod cannot split merged
		// datagrams.
		if ((skb->gso_size && inner->protocol == UDP) || bpf_skb_adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, flags))
			return 0;
	}
	// The first checksum that the network card has verified is the outer one.
	bpf_csum_level(skb, BPF_CSUM_LEVEL_DEC);
	return 1;
}

// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// The peer cache: adds and removes the VXLAN headers of young TCP connections (young.h). Their inner packets still pass routing,
// conntrack and every rule. Only the outer packets skip the kernel, which has forwarded one to or from the same peer within the lease.
//
// Each CPU has its own tables, so they need no locks.

#pragma once

#include "replay.h"

enum { PEER_BITS = 8, PEERS = 1 << PEER_BITS };

struct mac {
	__u16 words[3];
};

// Everything in a frame that can influence its outer packet, apart from the source port and ECN.
struct departure {
	__u32 tunnel, mark, priority;
	struct mac destination;
	__u16 dscp;
	__u32 zero;
} __attribute__((aligned(8)));

// What the kernel did to a frame that entered a VXLAN device.
struct outgoing {
	struct departure departure;
	__u32 expires; // in ticks; in the past while the entry is being learned
	__u32 generation, last_change;
	__u32 uplink, mark, priority;
	__u32 ports; // the number of source ports
	__u32 hash; // of the frame from which the entry is learned
	__u16 number; // that frame's `tc_index`
	__u16 next_id; // of the outer IP header
	__u8 is_bridged; // the VXLAN device is a bridge's port
	__u8 padding;
	struct ethhdr eth;
	struct vxlan_headers outer;
};

// The outer headers with which the kernel has accepted a frame from a MAC address.
struct incoming {
	struct sender sender;
	struct mac source;
	__u32 expires, generation;
	__u32 tunnel, mark;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, PEERS);
	__type(key, __u32);
	__type(value, struct outgoing);
} to_peers SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, PEERS);
	__type(key, __u32);
	__type(value, struct incoming);
} from_peers SEC(".maps");

always_inline __u32 peer_slot(const struct mac *mac, __u32 more)
{
	__u64 key = mac->words[0] | (__u64)mac->words[1] << 16 | (__u64)mac->words[2] << 32;
	return (key ^ more) * 0x9e3779b97f4a7c15ULL >> (64 - PEER_BITS);
}

always_inline int is_same_mac(const struct mac *one, const struct mac *other)
{
	return !((one->words[0] ^ other->words[0]) | (one->words[1] ^ other->words[1]) | (one->words[2] ^ other->words[2]));
}

always_inline const struct mac *source_mac(const struct packet *packet)
{
	return (const struct mac *)&packet->signature.macs + 1;
}

always_inline int is_leased(__u32 expires, __u32 generation)
{
	return generation && generation == current_generation() && expires - now_in_ticks() - 1 < LEASE_TICKS;
}

// Returns the valid entry for the frames from a MAC address, or NULL.
always_inline const struct incoming *find_incoming(const struct mac *source, __u32 vni)
{
	__u32 slot = peer_slot(source, vni);
	const struct incoming *entry = bpf_map_lookup_elem(&from_peers, &slot);
	return entry && is_same_mac(&entry->source, source) && is_leased(entry->expires, entry->generation) ? entry : NULL;
}

// Records the outer headers of a frame that a VXLAN device has received. The packet must have arrived unencrypted, and the rules of
// `generation` must have accepted it.
noinline void learn_incoming(struct __sk_buff *skb, const struct packet *packet, __u32 generation)
{
	struct sender sender;
	if (!read_former_sender(skb, &sender))
		return;
	__u32 slot = peer_slot(source_mac(packet), sender.vni);
	struct incoming *entry = bpf_map_lookup_elem(&from_peers, &slot);
	// Two peers with the same slot would otherwise replace each other's entry with every packet.
	if (!entry || is_leased(entry->expires, entry->generation))
		return;
	entry->sender = sender;
	entry->source = *source_mac(packet);
	entry->expires = now_in_ticks() + LEASE_TICKS;
	entry->generation = generation;
	entry->tunnel = skb->ifindex;
	entry->mark = skb->mark;
}

// Decapsulates a packet on the uplink, and passes its frame to the VXLAN device's ingress. Returns TC_ACT_UNSPEC if the kernel must
// handle the packet.
noinline int from_peer(struct __sk_buff *skb, const struct packet *packet, const struct sender *sender)
{
	const struct incoming *entry = find_incoming(source_mac(packet), sender->vni);
	// Most kernels keep packets that GRO has merged marked as tunnel packets (`decapsulate`), and could not forward them.
	if (!entry || !are_equal(&entry->sender, sender) || skb->gso_size || !decapsulate(skb, &packet->signature.tuple))
		return TC_ACT_UNSPEC;
	struct ethhdr *eth = linear(skb, ETH_SIZE);
	if (!eth)
		return TC_ACT_SHOT;
	*(struct macs *)eth = packet->signature.macs;
	eth->h_proto = packet->signature.tuple.is_ipv6 ? be16(ETH_P_IPV6) : be16(ETH_P_IP);
	skb->mark = entry->mark;
	return bpf_redirect(entry->tunnel, BPF_F_INGRESS);
}

// Returns the source port that a VXLAN device chooses among `count` ports (include/net/udp.h, `udp_flow_src_port`).
always_inline __u16 source_port_of(__u32 hash, __u32 count)
{
	return be16(settings.first_port + ((__u64)(hash ^ hash << 16) * count >> 32));
}

// Returns the number of ports among which the kernel has chosen `port`: only newer kernels use the range's last port. Returns 0 if both
// numbers fit, or if NAT has changed the port, which the cache cannot repeat for other connections.
always_inline __u32 count_ports(__u32 hash, __u16 port)
{
	__u32 count = settings.last_port - settings.first_port;
	int without_last = port == source_port_of(hash, count), with_last = port == source_port_of(hash, count + 1);
	return without_last == with_last ? 0 : count + with_last;
}

// Marks a frame that enters a VXLAN device, so that `learn_outgoing` recognizes its outer packet.
noinline void begin_outgoing(struct __sk_buff *skb, struct outgoing *entry, const struct departure *departure, __u32 slot)
{
	// Encapsulating in BPF would skip a qdisc on the VXLAN device.
	if (has_qdisc(skb))
		return;
	entry->departure = *departure;
	entry->expires = now_in_ticks();
	entry->generation = current_generation();
	entry->last_change = settings.last_change;
	entry->is_bridged = is_bridge_port(skb);
	entry->hash = bpf_get_hash_recalc(skb);
	// An outer packet can wait for ARP. The counter keeps it from completing a later attempt, which other rules evaluate.
	entry->number = TO_PEER | ((entry->number + PEERS) & (TO_PEER - PEERS)) | slot;
	skb->tc_index = entry->number;
	// The atomic operation is a full barrier: `generation` and `last_change` are read before any rule evaluates the outer packet.
	__sync_fetch_and_add(&entry->uplink, 0);
}

// Completes an entry at the uplink's egress. `number` is the packet's `tc_index`. Nothing is learned if the packet was encrypted, or
// if the underlay is IPv6.
noinline void learn_outgoing(struct __sk_buff *skb, __u32 number)
{
	__u32 slot = number & (PEERS - 1);
	struct outgoing *entry = bpf_map_lookup_elem(&to_peers, &slot);
	const struct ethhdr *eth = linear(skb, VXLAN_OVERHEAD + ETH_SIZE);
	if (!entry || entry->number != number || !eth || eth->h_proto != be16(ETH_P_IP))
		return;
	const struct vxlan_headers *outer = (const void *)(eth + 1);
	const struct mac *destination = &entry->departure.destination;
	entry->ports = count_ports(entry->hash, outer->source_port);
	if (!is_vxlan(outer) || !is_same_mac((const void *)(outer + 1), destination) || !entry->ports)
		return;
	// A frame for an unknown MAC address is flooded to all nodes. The right copy goes to the node from which that address replies.
	if (entry->is_bridged) {
		const struct incoming *replies = find_incoming(destination, outer->vni);
		if (!replies || replies->sender.source != outer->ip.daddr)
			return;
	}
	entry->eth = *eth;
	entry->outer = *outer;
	entry->outer.ip.tos &= ~ECN;
	entry->outer.ip.check = 0;
	entry->outer.check = 0;
	entry->next_id = be16(outer->ip.id) + 1;
	entry->uplink = skb->ifindex;
	entry->mark = skb->mark;
	entry->priority = skb->priority;
	entry->expires += LEASE_TICKS;
	entry->number &= ~TO_PEER;
}

// Returns true if the FDB entry or the neighbor that an entry was learned from has changed.
always_inline int has_moved(const struct outgoing *entry)
{
	return entry->last_change != settings.last_change && (mac_has_changed(entry->departure.destination.words, entry->last_change) ||
							      mac_has_changed((const __u16 *)&entry->eth, entry->last_change));
}

// Encapsulates a frame at a VXLAN device's egress, and sends it through the uplink. Returns TC_ACT_UNSPEC if the device must do that.
noinline int to_peer(struct __sk_buff *skb)
{
	// `decapsulating_link` is 0 if any network is encrypted. Larger packets need the kernel's MTU checks.
	if (!settings.encapsulates || !settings.decapsulating_link || skb->len > ETH_SIZE + MIN_MAX_SIZE || skb->gso_size)
		return TC_ACT_UNSPEC;
	struct ethhdr *eth = linear(skb, ETH_SIZE + 2);
	if (!eth)
		return TC_ACT_UNSPEC;
	const struct macs macs = *(const struct macs *)eth;
	const __u16 protocol = eth->h_proto, first_word = be16(*(const __u16 *)(eth + 1));
	const __u8 class = protocol == be16(ETH_P_IP) ? first_word : first_word >> 4;
	struct departure departure = { skb->ifindex, skb->mark, skb->priority, *(const struct mac *)eth, class & ~ECN, 0 };
	__u32 slot = peer_slot(&departure.destination, departure.tunnel ^ departure.mark ^ departure.dscp << 8);
	struct outgoing *entry = bpf_map_lookup_elem(&to_peers, &slot);
	if (!entry)
		return TC_ACT_UNSPEC;
	if (!is_leased(entry->expires, entry->generation) || has_moved(entry)) {
		begin_outgoing(skb, entry, &departure, slot);
		return TC_ACT_UNSPEC;
	}
	if (!are_equal(&entry->departure, &departure))
		return TC_ACT_UNSPEC;
	__u16 source_port = source_port_of(bpf_get_hash_recalc(skb), entry->ports);
	if (!make_room_for_vxlan(skb))
		return TC_ACT_UNSPEC;
	if (!(eth = linear(skb, VXLAN_OVERHEAD + ETH_SIZE)))
		return TC_ACT_SHOT;
	struct vxlan_headers *outer = (void *)(eth + 1);
	struct ethhdr *inner = (void *)(outer + 1);
	*eth = entry->eth;
	*outer = entry->outer;
	*(struct macs *)inner = macs;
	inner->h_proto = protocol;
	outer->source_port = source_port;
	complete_vxlan(outer, skb->len - ETH_SIZE, class & ECN, entry->next_id++);
	skb->mark = entry->mark;
	skb->priority = entry->priority;
	return bpf_redirect(entry->uplink, 0);
}

// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Fills the flow cache. A packet that misses the cache is observed at the ingress of its link. If the same packet reaches the
// egress of a link, all guards and rules have accepted it, and the differences between both points become the flow's entry.

#pragma once

#include "conntrack.h"
#include "replay.h"

enum link_kind { POD_LINK, TUNNEL_LINK, UPLINK };

// Packets up to this size fit every path.
enum { MIN_MAX_SIZE = 512 };
// Conntrack has lost track of the sequence numbers and doubts every reset. This is its timeout for a closed connection.
enum { RESET_TIMEOUT_MS = 10000 };
// A TCP flow is cached only if the opposite direction has passed the cache within this time.
enum { MAX_REVERSE_AGE = 3 * LEASE_TICKS };

// Returns the value of `tc_index` for an unencrypted VXLAN packet that the node's input rules are about to evaluate.
always_inline __u32 plain_vxlan_mark(__u32 generation)
{
	return PLAIN_VXLAN | (generation & (PLAIN_VXLAN - 1));
}

always_inline void read_sender(const struct vxlan_headers *outer, struct sender *sender)
{
	*sender = (struct sender){ outer->ip.saddr, outer->ip.daddr, outer->vni, outer->destination_port, 1 };
}

// Starts to observe a packet that takes the kernel's path. `arrival` is its `tc_index` from the uplink.
noinline void observe(struct __sk_buff *skb, const struct packet *packet, enum link_kind kind, __u32 arrival)
{
	struct observation *observation = this_processor();
	if (!observation)
		return;
	struct flow *flow = &observation->flow;
	flow->generation = settings.generation;
	// The atomic operation is a full barrier: the generation is read before any rule evaluates the packet.
	observation->number = OBSERVED | (__sync_fetch_and_add(&observation->count, 1) & (OBSERVED - 1));
	observation->progress = AWAITS_EGRESS;
	observation->origin = kind;
	observation->misses += kind == POD_LINK;
	skb->tc_index = observation->number;
	flow->from = skb->ifindex;
	flow->signature = packet->signature;
	flow->sender = (struct sender){};
	if (kind != TUNNEL_LINK || arrival != plain_vxlan_mark(flow->generation))
		return;
	// The VXLAN device has only advanced the data pointer, so the outer headers are still in front of the frame.
	struct vxlan_headers outer;
	const unsigned char *frame = kernel_field((const struct sk_buff *)skb, data);
	if (!bpf_probe_read_kernel(&outer, sizeof(outer), frame - sizeof(outer)) && is_vxlan(&outer))
		read_sender(&outer, &flow->sender);
}

// Returns true if a qdisc, such as a bandwidth limit, was configured on the packet's link. Default qdiscs have no handle.
always_inline int has_qdisc(struct __sk_buff *skb)
{
	const struct net_device *link = kernel_field((const struct sk_buff *)skb, dev);
	const struct Qdisc *qdisc = kernel_field(link, qdisc);
	return kernel_field(qdisc, handle) != 0;
}

// Returns true if the frame is addressed to the pod behind a link. The link has the pod's MAC address with the last bit flipped.
always_inline int is_for_pod(const struct net_device *link, const struct packet *packet)
{
	__u8 mac[6] __attribute__((aligned(2)));
	bpf_probe_read_kernel(mac, sizeof(mac), kernel_field(link, dev_addr));
	mac[5] ^= 1;
	const __u16 *pod = (const void *)mac, *destination = (const void *)&packet->signature.macs;
	return pod[0] == destination[0] && pod[1] == destination[1] && pod[2] == destination[2];
}

// Returns true if the opposite direction of the packet's flow is cached, and arrives on the packet's link.
always_inline int replies_on_link(struct __sk_buff *skb, const struct packet *packet)
{
	struct tuple reversed;
	struct place place;
	reverse(&packet->signature.tuple, &reversed);
	if (!locate(&reversed, &place))
		return 0;
	__u32 slot = find_slot(&place);
	const struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	return entry && age_of(hint_of(&place, slot), bpf_ktime_get_coarse_ns()) < LEASE_TICKS &&
	       entry->flow.from == skb->ifindex && entry->flow.generation == settings.generation;
}

// Returns true unless the packet may be a copy on the wrong port. A bridge floods a frame for an unknown MAC address to all
// ports, also to those without these programs, such as the sleeve's.
noinline int leads_to_receiver(struct __sk_buff *skb, const struct packet *packet, enum link_kind kind)
{
	if (kind == UPLINK)
		return 1;
	const struct net_device *link = kernel_field((const struct sk_buff *)skb, dev);
	int is_bridge_port = kernel_field(link, rx_handler) != NULL;
	return !is_bridge_port || (kind == POD_LINK ? is_for_pod(link, packet) : replies_on_link(skb, packet));
}

// Records when datagrams took the kernel's path into a pod. The start of an unfinished wait is kept, so that the wait ends.
always_inline void note_datagram(__u32 slot, struct action *action)
{
	const struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	__u64 now = bpf_ktime_get_ns();
	int is_waiting = entry && now - entry->flow.action.last_learned < MAX_WAIT_NS;
	action->first_learned = is_waiting ? entry->flow.action.first_learned : now;
	action->last_learned = now;
}

// Completes and stores the entry of the observed packet, which is now `packet`.
noinline void record(struct __sk_buff *skb, struct observation *observation, const struct packet *packet, enum link_kind kind)
{
	struct flow *flow = &observation->flow;
	struct action *action = &flow->action;
	const struct tuple *before = &flow->signature.tuple, *after = &packet->signature.tuple;
	flow->max_size = packet->size > MIN_MAX_SIZE ? packet->size : MIN_MAX_SIZE;
	action->tuple = *after;
	action->macs = packet->signature.macs;
	action->link = skb->ifindex;
	action->mark = skb->mark;
	action->priority = skb->priority;
	action->hops = flow->signature.ttl - packet->signature.ttl;
	action->delivery = kind == POD_LINK && !has_qdisc(skb) ? INTO_POD : THROUGH_LINK;
	action->is_translated = !are_equal(before, after);
	action->address_change = action->is_translated ? fold(bpf_csum_diff(before, 32, after, 32, 0)) : 0;
	action->last_learned = 0;
	if (action->delivery == INTO_POD && after->protocol == UDP)
		note_datagram(observation->slot, action);
	store(observation->slot, flow);
	observation->progress = LEARNED;
	// Encapsulating in BPF would skip a qdisc on the VXLAN device.
	observation->is_to_tunnel = kind == TUNNEL_LINK && !has_qdisc(skb);
	if (kind == TUNNEL_LINK)
		skb->tc_index = observation->number;
}

// Handles the observed packet at the egress. `has_reverse` is true if the opposite direction of a TCP flow passes the cache.
noinline void learn(struct __sk_buff *skb, struct observation *observation, const struct packet *packet, enum link_kind kind,
		    int has_reverse)
{
	struct flow *flow = &observation->flow;
	const struct signature *before = &flow->signature, *after = &packet->signature;
	struct place place;
	// The cache repeats only forwarding and NAT. A rule that changes the DSCP, for example, keeps its flow out.
	if (!flow->generation || (__u8)(before->ttl - after->ttl) > 1 || before->dscp != after->dscp ||
	    before->tuple.protocol != after->tuple.protocol || before->tuple.is_ipv6 != after->tuple.is_ipv6 ||
	    !locate(&before->tuple, &place))
		return;
	// Single datagrams, such as DNS queries, get no entry. A TCP flow gets none if its opposite direction takes other links,
	// because nothing could correct the timeout after those packets.
	int is_wanted = before->tuple.protocol == UDP ? find_slot(&place) != NO_SLOT : has_reverse;
	// The SYN-ACK is recorded, which makes up for the cost of these programs in a short connection.
	int is_open = !packet->control || packet->control == SYN;
	int is_cacheable = is_open && (is_wanted || (!packet->control && before->tuple.protocol == TCP)) &&
			   refresh_connection(skb, &before->tuple, settings.established_ms, &flow->action);
	__u64 now = bpf_ktime_get_coarse_ns();
	__u32 slot = claim_slot(&place, now);
	if (slot == NO_SLOT)
		return;
	struct hint *hint = hint_of(&place, slot);
	hint->tag = place.tag;
	hint->expires = now >> TICK_SHIFT;
	if (!is_wanted || !is_cacheable || !leads_to_receiver(skb, packet, kind))
		return;
	observation->slot = slot;
	flow->expires = now + LEASE_NS;
	record(skb, observation, packet, kind);
	hint->expires = (now >> TICK_SHIFT) + LEASE_TICKS;
}

// Withdraws the entry that was just recorded.
noinline void forget(struct observation *observation)
{
	struct place place;
	if (locate(&observation->flow.signature.tuple, &place))
		expire(&place, observation->slot);
	observation->progress = FINISHED;
}

// Adds the outer headers that the VXLAN device wrote to the entry. If the packet was encrypted or fragmented, or if the underlay
// is IPv6, the flow's packets keep going through the device. IPv6 requires a UDP checksum, which BPF cannot request per segment.
noinline void learn_encapsulation(struct __sk_buff *skb, struct observation *observation)
{
	struct action *action = &observation->flow.action;
	struct packet inner = {};
	if (!parse(skb, VXLAN_OVERHEAD, &inner) || !are_equal(&inner.signature.tuple, &action->tuple))
		return;
	const struct vxlan_headers *outer = vxlan_headers_of(skb);
	if (!outer)
		return;
	if (action->delivery == ENCAPSULATED) {
		// The device floods the frame to several nodes.
		if (outer->ip.daddr != action->outer.ip.daddr)
			forget(observation);
		return;
	}
	action->outer_eth = *((const struct ethhdr *)outer - 1);
	action->outer = *outer;
	action->outer.ip.tos &= ~ECN;
	action->outer.ip.check = 0;
	action->outer.check = 0;
	action->next_id = be16(outer->ip.id) + (skb->gso_segs ?: 1);
	action->uplink = skb->ifindex;
	action->mark = skb->mark;
	action->priority = skb->priority;
	action->delivery = ENCAPSULATED;
	store(observation->slot, &observation->flow);
}

// Keeps conntrack right for the opposite direction of a TCP packet. Returns true if that direction has passed the cache recently.
noinline int update_reverse(struct __sk_buff *skb, const struct packet *packet, int is_observed)
{
	struct tuple reversed;
	struct place place;
	reverse(&packet->signature.tuple, &reversed);
	if (!locate(&reversed, &place))
		return 0;
	__u32 slot = find_slot(&place);
	if (slot == NO_SLOT)
		return 0;
	// Conntrack must see the end of a connection in both directions.
	if (packet->control)
		expire(&place, slot);
	// `learn` sets the timeout for observed packets. Others arrive on links without the cache, also while the agent restarts.
	if (packet->control & RST || (!packet->control && !is_observed))
		refresh_connection(skb, &reversed, packet->control ? RESET_TIMEOUT_MS : settings.established_ms, NULL);
	return age_of(hint_of(&place, slot), bpf_ktime_get_coarse_ns()) < MAX_REVERSE_AGE;
}

// Handles any packet at the egress of a link.
always_inline void at_egress(struct __sk_buff *skb, const enum link_kind kind)
{
	__u32 number = skb->tc_index;
	skb->tc_index = 0;
	// Skips cached packets and the node's own.
	if (number == CACHED || (!number && !skb->ingress_ifindex))
		return;
	struct observation *observation = this_processor();
	if (!observation)
		return;
	int is_observed = number == observation->number && observation->progress != FINISHED;
	if (is_observed && observation->progress == LEARNED) {
		if (kind == UPLINK && observation->is_to_tunnel)
			learn_encapsulation(skb, observation);
		else if (kind != UPLINK && skb->ifindex != observation->flow.action.link)
			forget(observation); // a bridge floods the frame to several ports
		return;
	}
	if (is_observed)
		observation->progress = FINISHED;
	// The cache forwards only pods' traffic, not what the node routes for others.
	if (is_observed && kind == UPLINK && observation->origin == UPLINK)
		return;
	struct packet packet = {};
	if (!parse(skb, 0, &packet))
		return;
	int has_reverse = packet.signature.tuple.protocol == TCP && update_reverse(skb, &packet, is_observed);
	// `observe` has counted the packets that pods send.
	if (kind == POD_LINK && !(is_observed && observation->origin == POD_LINK))
		observation->misses++;
	if (is_observed)
		learn(skb, observation, &packet, kind, has_reverse);
}

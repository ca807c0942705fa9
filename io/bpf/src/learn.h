// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Fills the flow cache. When a packet misses the cache, its headers are recorded at ingress. If the same packet reaches the egress
// of a link, all anti-spoofing checks and rules have accepted it. The differences between its headers at ingress and at egress
// become the flow's cache entry.

#pragma once

#include "replay.h"
#include "young.h"

enum link_kind { POD_LINK, TUNNEL_LINK, UPLINK };

// Returns the value of `tc_index` for an unencrypted VXLAN packet that the node's input rules are about to evaluate.
always_inline __u32 plain_vxlan_mark(__u32 generation)
{
	return PLAIN_VXLAN | (generation & (PLAIN_VXLAN - 1));
}

// Records the headers of a packet that missed the cache, before the kernel forwards it. `arrival` is the `tc_index` that the
// uplink's program gave the packet.
noinline void observe(struct __sk_buff *skb, const struct packet *packet, enum link_kind kind, __u32 arrival)
{
	struct observation *observation = this_processor();
	if (!observation)
		return;
	struct flow *flow = &observation->flow;
	flow->generation = current_generation();
	flow->last_change = settings.last_change;
	// The atomic operation is a full barrier: `generation` and `last_change` are read before any rule evaluates the packet.
	observation->number = OBSERVED | (__sync_fetch_and_add(&observation->count, 1) & (OBSERVED - 1));
	observation->progress = AWAITS_EGRESS;
	observation->origin = kind;
	observation->misses += kind == POD_LINK;
	skb->tc_index = observation->number;
	flow->from = skb->ifindex;
	flow->signature = packet->signature;
	flow->sender = (struct sender){};
	if (kind == TUNNEL_LINK && arrival == plain_vxlan_mark(flow->generation))
		read_former_sender(skb, &flow->sender);
}

// Returns true if the frame is addressed to the pod behind its link. The link has the pod's MAC address with the last bit flipped.
always_inline int is_for_pod(struct __sk_buff *skb, const struct packet *packet)
{
	const struct net_device *link = kernel_field((const struct sk_buff *)skb, dev);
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
	       entry->flow.from == skb->ifindex && entry->flow.generation == current_generation() &&
	       !is_outdated(&entry->flow.signature, &entry->flow.action, skb->ifindex, entry->flow.last_change);
}

// Returns true unless the packet may be a copy on the wrong port. A bridge floods a frame for an unknown MAC address to all ports,
// including ports without the cache's programs, such as the userspace tunnel's.
noinline int leads_to_receiver(struct __sk_buff *skb, const struct packet *packet, enum link_kind kind)
{
	if (kind == UPLINK || !is_bridge_port(skb))
		return 1;
	return kind == POD_LINK ? is_for_pod(skb, packet) : replies_on_link(skb, packet);
}

// Records when the kernel delivered a UDP datagram to a pod. The cache waits for a pause before it takes over the flow (PAUSE_NS).
// While the cache is waiting, `first_learned` stays unchanged, so that the wait ends after MAX_WAIT_NS.
always_inline void note_datagram(__u32 slot, struct action *action)
{
	const struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	__u32 now = bpf_ktime_get_ns();
	int is_waiting = entry && now - entry->flow.action.last_learned < MAX_WAIT_NS;
	action->first_learned = is_waiting ? entry->flow.action.first_learned : now;
	action->last_learned = now;
}

// Completes and stores the cache entry for the observed packet. `packet` holds that packet's headers at egress.
noinline void record(struct __sk_buff *skb, struct observation *observation, const struct packet *packet, enum link_kind kind)
{
	struct flow *flow = &observation->flow;
	struct action *action = &flow->action;
	const struct tuple *before = &flow->signature.tuple, *after = &packet->signature.tuple;
	observation->size = packet->size;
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
	observation->may_encapsulate = kind == TUNNEL_LINK && settings.encapsulates && !has_qdisc(skb);
	if (kind == TUNNEL_LINK)
		skb->tc_index = observation->number;
}

// Returns true if conntrack has assigned the observed packet to the connection of its tuple, and need not see the following
// packets. The kernel does not translate an invalid or untracked packet, so the cache must not learn from such a packet.
noinline int check_connection(struct __sk_buff *skb, struct flow *flow, const struct packet *packet)
{
	__u32 is_reply;
	struct nf_conn *connection = find_connection(skb, &flow->signature.tuple, &is_reply);
	if (!connection)
		return 0;
	unsigned long attached = kernel_field((const struct sk_buff *)skb, _nfct), info = attached & NFCT_INFOMASK;
	__u64 start = start_of(connection);
	flow->action.tracking = (struct tracking){ (const void *)(attached - info), extension_of(connection, NF_CT_EXT_TSTAMP) };
	int is_cacheable = attached - info == (unsigned long)connection && start &&
			   (is_reply ? info == IP_CT_ESTABLISHED_REPLY : info == IP_CT_ESTABLISHED || info == IP_CT_NEW) &&
			   !needs_every_packet(connection);
	if (is_cacheable && packet->signature.tuple.protocol == TCP)
		is_cacheable = is_established(connection) && adopt(connection, is_reply, packet);
	flow->action.connection = identify(connection, start);
	flow->action.is_reply = is_reply;
	bpf_ct_release(connection);
	return is_cacheable;
}

// Returns true if the opposite direction of a packet's flow has passed the cache recently.
noinline int has_reverse(const struct packet *packet)
{
	struct tuple reversed;
	struct place place;
	reverse(&packet->signature.tuple, &reversed);
	if (!locate(&reversed, &place))
		return 0;
	__u32 slot = find_slot(&place);
	return slot != NO_SLOT && age_of(hint_of(&place, slot), bpf_ktime_get_coarse_ns()) < MAX_REVERSE_AGE;
}

// DNS is never cached, because the agent must see each query and answer (rules by DNS name).
always_inline int is_dns(const struct tuple *tuple)
{
	return tuple->source_port == be16(53) || tuple->destination_port == be16(53);
}

// Handles the observed packet at the egress. `was_cached` is true for a TCP connection whose conntrack window check is already
// turned off (see tcp.h).
noinline void learn(struct __sk_buff *skb, struct observation *observation, const struct packet *packet, enum link_kind kind,
		    int was_cached)
{
	struct flow *flow = &observation->flow;
	const struct signature *before = &flow->signature, *after = &packet->signature;
	struct place place;
	// The cache must not skip further hops, such as a firewall in another namespace. Egress gateways set the TTL to 1 and back.
	int is_one_hop = (__u8)(before->ttl - after->ttl) <= 1 || before->ttl == 1 || after->ttl == 1;
	// The cache repeats only forwarding and NAT. If a rule changes anything else, such as the DSCP, the flow is not cached.
	if (packet->control || !flow->generation || !is_one_hop || before->dscp != after->dscp ||
	    before->tuple.protocol != after->tuple.protocol || before->tuple.is_ipv6 != after->tuple.is_ipv6 ||
	    is_dns(&before->tuple) || is_dns(&after->tuple) || !locate(&before->tuple, &place))
		return;
	__u64 now = bpf_ktime_get_coarse_ns();
	__u32 slot = claim_slot(&place, now);
	if (slot == NO_SLOT)
		return;
	struct hint *hint = hint_of(&place, slot);
	__u32 packets = hint->tag == place.tag ? hint->packets + (hint->packets < MIN_SEGMENTS) : 1;
	*hint = (struct hint){ place.tag, packets, now >> TICK_SHIFT };
	// Single datagrams, such as DNS queries, are not cached. A TCP flow is not cached if its opposite direction uses links without the
	// cache's programs, because the cache could not track the sequence numbers in that direction.
	int is_wanted = before->tuple.protocol == UDP ? packets > 1 : (was_cached || packets >= MIN_SEGMENTS) && has_reverse(packet);
	if (!is_wanted || !check_connection(skb, flow, packet) || !leads_to_receiver(skb, packet, kind))
		return;
	observation->slot = slot;
	flow->expires = (now >> TICK_SHIFT) + LEASE_TICKS;
	record(skb, observation, packet, kind);
	hint->expires = flow->expires;
}

// Invalidates the cache entry that was just recorded.
noinline void forget(struct observation *observation)
{
	struct place place;
	if (locate(&observation->flow.signature.tuple, &place))
		expire(&place, observation->slot);
	observation->progress = FINISHED;
}

// Stores the VXLAN device's outer headers in the cache entry. If the packet was encrypted, or if the underlay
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
	// The kernel has split the packet. This short last segment is not fragmented, but the earlier segments may have been.
	if (inner.size != observation->size)
		return;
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

// Handles any packet at the egress of a link.
always_inline void at_egress(struct __sk_buff *skb, const enum link_kind kind)
{
	__u32 number = skb->tc_index;
	skb->tc_index = 0;
	if (kind == POD_LINK && number == YOUNG)
		count_miss();
	// Skips packets that the cache has forwarded or only counts, and packets that the node itself sends.
	if (number == CACHED || is_marked_young(number) || (!number && !skb->ingress_ifindex))
		return;
	struct observation *observation = this_processor();
	if (!observation)
		return;
	int is_observed = number == observation->number && observation->progress != FINISHED;
	if (is_observed && observation->progress == LEARNED) {
		// A tunnel that fragments also lowers the MTU of the packet's route, and only the kernel can report the lower MTU to the pod.
		// Such a flow is therefore not cached.
		if (kind == UPLINK && is_fragment(skb))
			forget(observation);
		else if (kind == UPLINK && observation->may_encapsulate)
			learn_encapsulation(skb, observation);
		else if (kind != UPLINK && skb->ifindex != observation->flow.action.link)
			forget(observation); // a bridge floods the frame to several ports
		return;
	}
	if (is_observed)
		observation->progress = FINISHED;
	struct packet packet = {};
	if (!parse(skb, 0, &packet))
		return;
	int was_cached = packet.signature.tuple.protocol == TCP && finish_segment(skb, &packet, number);
	// `observe` has counted the packets that pods send.
	if (kind == POD_LINK && !(is_observed && observation->origin == POD_LINK))
		observation->misses++;
	// The cache forwards only pods' traffic, not traffic that the node routes between other hosts.
	if (is_observed && !(kind == UPLINK && observation->origin == UPLINK))
		learn(skb, observation, &packet, kind, was_cached);
}

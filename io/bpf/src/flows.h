// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// The flow cache's table: an array of buckets with four entries each.
//
// A small index tells which entry probably belongs to a flow. The index is read and written without locks, and is only a hint. An entry
// is read and written as a whole under its spin lock, which orders memory on every architecture. A reader therefore never sees
// parts of two flows, although entries are reused immediately.

#pragma once

#include "packet.h"

// Written by the agent (`Settings` in cache.rs).
struct {
	__u32 generation; // a new value invalidates all cached flows; 0 disables the cache
	__u32 established_ms; // nf_conntrack_tcp_timeout_established
	__u32 close_wait_ms; // nf_conntrack_tcp_timeout_close_wait
	__u32 encapsulates; // 0 if only VXLAN devices may encapsulate
	__u32 decapsulating_link; // the uplink's index, or 0 if only VXLAN devices may decapsulate
	__u32 seed;
	__u32 counts_bytes; // 1 while the flow log reads and frees `connection_bytes`
	__u32 last_change; // the number of the latest change that invalidates only some flows (changes.h)
	__u32 first_port, last_port; // ip_local_port_range, from which VXLAN devices take their source ports
} volatile settings SEC(".data.settings") = { 0 };

// The number of ICMP messages that may have lowered a route's MTU. The kernel does not notify the agent of such MTU changes.
volatile __u32 mtu_changes;

// Returns the generation number that a cache entry must have to be valid, or 0 if the cache is disabled.
always_inline __u32 current_generation(void)
{
	__u32 generation = settings.generation;
	return generation ? generation + mtu_changes : 0;
}

enum { WAYS = 4, BUCKETS = 8192, ENTRIES = WAYS * BUCKETS, NO_SLOT = ENTRIES };

// The lifetime (lease) of a cache entry. The index counts time in ticks of 2^20 ns.
enum { LEASE_NS = 1000000000, TICK_SHIFT = 20, LEASE_TICKS = LEASE_NS >> TICK_SHIFT };

always_inline __u32 now_in_ticks(void)
{
	return bpf_ktime_get_coarse_ns() >> TICK_SHIFT;
}

// Packets up to this size fit every path's MTU, even with VXLAN's headers (`min_pmtu` is 552).
enum { MIN_MAX_SIZE = 500 };

enum delivery {
	INTO_POD, // directly into the pod's namespace
	THROUGH_LINK, // through the link's qdisc and driver
	ENCAPSULATED, // with the recorded VXLAN headers, through the uplink
};

// The outer headers of the unencrypted VXLAN packets in which a flow arrives. All zero for other flows.
struct sender {
	__u32 source, destination, vni;
	__u16 port, is_set;
} __attribute__((aligned(8)));

always_inline void read_sender(const struct vxlan_headers *outer, struct sender *sender)
{
	*sender = (struct sender){ outer->ip.saddr, outer->ip.daddr, outer->vni, outer->destination_port, 1 };
}

// Reads the sender of a frame that a VXLAN device has decapsulated. The device has only advanced the data pointer, so the outer
// headers are still in front of the frame.
always_inline int read_former_sender(struct __sk_buff *skb, struct sender *sender)
{
	struct vxlan_headers outer;
	const unsigned char *frame = kernel_field((const struct sk_buff *)skb, data);
	if (bpf_probe_read_kernel(&outer, sizeof(outer), frame - sizeof(outer)) || !is_vxlan(&outer))
		return 0;
	read_sender(&outer, sender);
	return 1;
}

struct nf_conn;

// The conntrack entry that a flow was learned from. The cache holds no reference, so the memory may have been reused.
struct tracking {
	const struct nf_conn *entry;
	const void *timestamps;
};

// What the kernel did to a packet of the flow.
struct action {
	struct tuple tuple; // after NAT
	__u32 first_learned, last_learned; // times of UDP delivery by the kernel, in ns; 0 after the flow has paused (PAUSE_NS)
	struct tracking tracking;
	__u64 connection; // the key in `connection_bytes`. The low 48 bits come from the conntrack start time
	struct macs macs;
	__u32 link, uplink;
	__u32 mark, priority;
	__u16 address_change; // the checksum of the new addresses minus that of the old ones
	__u16 next_id; // of the outer IP header
	__u8 delivery, hops, is_translated, is_reply;
	__u8 padding[2];
	struct ethhdr outer_eth;
	struct vxlan_headers outer;
};

struct flow {
	__u32 expires; // in ticks
	__u32 generation;
	__u32 from; // the link on which the packets arrive
	__u16 max_size; // the size of the recorded packet. Larger packets bypass the cache, so no MTU check is needed
	__u16 last_change; // the low bits of `settings.last_change` before the rules evaluated that packet
	struct signature signature;
	struct sender sender;
	struct action action;
};

struct entry {
	struct bpf_spin_lock lock;
	struct flow flow;
};

_Static_assert(sizeof(struct entry) <= 256, "the table must stay below 10 MB");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, ENTRIES);
	__type(key, __u32);
	__type(value, struct entry);
} entries SEC(".maps");

// An element of the cache's index. An expired hint only records that the flow has been seen, and another flow may take its slot.
struct hint {
	__u32 tag : 24;
	__u32 packets : 8; // the number of packets that took the kernel's path, up to MIN_SEGMENTS
	__u32 expires; // in ticks
};

// The whole index is one map element, so that the agent can count the entries in use with one system call.
struct index {
	struct hint buckets[BUCKETS][WAYS];
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct index);
} hints SEC(".maps");

// The IP bytes that the cache has forwarded from a connection's client and from its server.
struct bytes {
	__u64 sent, received;
};

// An element is added at a connection's first cached packet, and the agent deletes it when conntrack forgets the connection.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 131072);
	__type(key, __u64);
	__type(value, struct bytes);
} connection_bytes SEC(".maps");

// The place of a flow in the table.
struct place {
	struct hint *bucket;
	__u32 first_slot, tag;
};

always_inline int locate(const struct tuple *tuple, struct place *place)
{
	const __u64 *words = (const void *)tuple;
	__u64 hash = settings.seed;
#pragma unroll
	for (__u32 i = 0; i < sizeof(*tuple) / 8; i++) {
		hash = (hash ^ words[i]) * 0x9e3779b97f4a7c15ULL;
		hash ^= hash >> 32;
	}
	hash *= 0x9e3779b97f4a7c15ULL;
	__u32 zero = 0, bucket = (hash >> 51) % BUCKETS;
	struct index *index = bpf_map_lookup_elem(&hints, &zero);
	if (!index)
		return 0;
	place->bucket = index->buckets[bucket];
	place->first_slot = bucket * WAYS;
	place->tag = (hash >> 27 & 0xffffff) | 1;
	return 1;
}

// Returns the slot whose hint has the flow's tag, or NO_SLOT.
always_inline __u32 find_slot(const struct place *place)
{
	__u32 slot = NO_SLOT;
#pragma unroll
	for (int way = 0; way < WAYS; way++)
		if (place->bucket[way].tag == place->tag)
			slot = place->first_slot + way;
	return slot;
}

always_inline struct hint *hint_of(const struct place *place, __u32 slot)
{
	// Without the barrier, clang may drop the mask that the verifier needs.
	asm volatile("" : "+r"(slot));
	return &place->bucket[slot & (WAYS - 1)];
}

// Returns the age of a cache entry in ticks. The entry has expired if its age is LEASE_TICKS or more.
always_inline __u32 age_of(const struct hint *hint, __u64 now)
{
	return (__u32)(now >> TICK_SHIFT) + LEASE_TICKS - hint->expires;
}

// Returns the flow's slot, or else the oldest expired slot in the bucket. Returns NO_SLOT if the bucket is full.
always_inline __u32 claim_slot(const struct place *place, __u64 now)
{
	__u32 slot = find_slot(place), oldest = LEASE_TICKS;
	if (slot != NO_SLOT)
		return slot;
#pragma unroll
	for (int way = 0; way < WAYS; way++) {
		__u32 age = age_of(&place->bucket[way], now);
		if (age >= oldest) {
			oldest = age;
			slot = place->first_slot + way;
		}
	}
	return slot;
}

// Invalidates a cache entry, so that the kernel forwards the flow's next packet.
always_inline void expire(const struct place *place, __u32 slot)
{
	struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	if (!entry)
		return;
	struct hint *hint = hint_of(place, slot);
	__u64 now = bpf_ktime_get_coarse_ns();
	// Skips an entry that has already expired. Its memory is probably not in the CPU cache, so writing to it would be slow.
	if (age_of(hint, now) >= LEASE_TICKS)
		return;
	hint->expires = now >> TICK_SHIFT;
	bpf_spin_lock(&entry->lock);
	entry->flow.generation = 0;
	bpf_spin_unlock(&entry->lock);
}

always_inline void store(__u32 slot, const struct flow *flow)
{
	struct entry *entry = bpf_map_lookup_elem(&entries, &slot);
	if (!entry)
		return;
	bpf_spin_lock(&entry->lock);
	entry->flow = *flow;
	bpf_spin_unlock(&entry->lock);
}

// The values of `skb->tc_index`, which passes state between the programs that handle one packet. The address of the sk_buff cannot
// identify the packet, because that address may change.
enum {
	CACHED = 1, // the cache has forwarded the packet
	CHANGED_RESET = 2, // the TCP reset was rewritten to have the sequence number that conntrack expects
	YOUNG = 3, // the packet belongs to a young TCP connection (young.h)
	YOUNG_FROM_POD = 4, // a young connection's packet that a pod on this node has sent
	TO_PEER = 0x2000, // the peer cache learns from the packet; the lower bits are a counter and the entry's slot (peers.h)
	OBSERVED = 0x4000, // the packet belongs to an `observation`; the lower bits are its number
	PLAIN_VXLAN = 0x8000, // the packet arrived unencrypted on the uplink; the lower bits hold the cache's generation
};

enum progress { FINISHED, AWAITS_EGRESS, LEARNED };

// Per-CPU state for the packet that the cache is learning from. The kernel forwards a packet in one call, so each CPU observes one
// packet at a time.
struct observation {
	__u64 hits, misses, bytes, uncounted; // read by the agent
	__u32 count;
	__u16 number;
	__u8 progress;
	__u8 origin; // the `link_kind` of the link on which the packet arrived
	__u8 may_encapsulate;
	__u32 slot;
	__u32 size; // of the packet at its first egress
	struct flow flow;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct observation);
} observations SEC(".maps");

always_inline struct observation *this_processor(void)
{
	__u32 zero = 0;
	return bpf_map_lookup_elem(&observations, &zero);
}

// Counts a pod's packet that takes the kernel's path.
always_inline void count_miss(void)
{
	struct observation *counters = this_processor();
	if (counters)
		counters->misses++;
}

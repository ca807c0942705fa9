// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Recognizes the segments of young TCP connections: those that are too short to be cached yet. The flow cache only counts these
// segments, so that it adds little to the cost of a short connection.

#pragma once

#include "tcp.h"

// A TCP connection is cached once both ends have sent this many segments. For shorter connections, caching would cost the agent more
// than it saves.
enum { MIN_SEGMENTS = 8 };
// A TCP flow is cached only if the opposite direction has passed the cache within this time.
enum { MAX_REVERSE_AGE = 3 * LEASE_TICKS };

// Returns true for a TCP segment that the flow cache need not check or learn from. With `counts`, also counts the segment.
noinline int is_young(const struct packet *packet, int counts)
{
	const struct tuple *tuple = &packet->signature.tuple;
	struct place place;
	if (tuple->protocol != TCP || may_be_adopted(tuple))
		return 0;
	if (packet->control && !(counts && packet->control & SYN))
		return 1;
	if (!locate(tuple, &place))
		return 0;
	__u32 slot = find_slot(&place);
	if (packet->control) {
		// The segments of earlier connections with the same ports do not count.
		if (slot != NO_SLOT)
			hint_of(&place, slot)->packets = 0;
		return 1;
	}
	__u32 packets = slot == NO_SLOT ? 0 : hint_of(&place, slot)->packets;
	if (packets >= MIN_SEGMENTS - 1)
		return 0;
	if (!counts)
		return 1;
	__u64 now = bpf_ktime_get_coarse_ns();
	slot = claim_slot(&place, now);
	// No rule has accepted the segment yet. Its hint is therefore dated back, so that it does not count as the opposite direction of
	// a flow, and is replaced before the hints of accepted flows.
	if (slot != NO_SLOT)
		*hint_of(&place, slot) = (struct hint){ place.tag, packets + 1, (now >> TICK_SHIFT) + LEASE_TICKS - MAX_REVERSE_AGE };
	return 1;
}

always_inline int is_marked_young(__u32 number)
{
	return number == YOUNG || number == YOUNG_FROM_POD;
}

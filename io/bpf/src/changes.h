// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Invalidates the cached flows that use a specific IP address, link or MAC address, which is called a subject. The agent numbers
// each change to a subject, and stores the latest number under the subject's hash (subject.rs). A cached flow is outdated if one of
// its subjects has changed since the flow was learned.

#pragma once

#include "flows.h"

enum { SUBJECT_BITS = 14, LINK_SUBJECT = 1, MAC_SUBJECT = 2 };
// A cache entry stores only the low 16 bits of the change number. Far fewer than 2^16 changes can occur in an entry's lifetime.
enum { MAX_CHANGES = 1 << 16 };

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << SUBJECT_BITS);
	__type(key, __u32);
	__type(value, __u32);
} changes SEC(".maps");

// Returns true if the address or link identified by `first` and `second` has changed after the change with the number `since`.
noinline int has_changed(__u64 first, __u64 second, __u32 since)
{
	__u64 hash = first * 0x9e3779b97f4a7c15ULL ^ second;
	__u32 slot = (hash ^ hash >> 32) * 0x9e3779b97f4a7c15ULL >> (64 - SUBJECT_BITS);
	const __u32 *last = bpf_map_lookup_elem(&changes, &slot);
	return !last || *last - since - 1 < MAX_CHANGES;
}

always_inline int addresses_have_changed(const struct tuple *tuple, __u32 since)
{
	const __u64 *words = (const void *)tuple;
	return has_changed(words[0], words[1], since) || has_changed(words[2], words[3], since);
}

always_inline int mac_has_changed(const __u16 *mac, __u32 since)
{
	return has_changed(mac[0] | (__u64)mac[1] << 16 | (__u64)mac[2] << 32, MAC_SUBJECT, since);
}

// Returns true if a change with a number after `observed` affects the flow that arrives on the link `from`.
noinline int is_outdated(const struct signature *signature, const struct action *action, __u32 from, __u16 observed)
{
	__u32 last = settings.last_change, since = last - (__u16)(last - observed);
	const __u16 *source = (const __u16 *)&signature->macs + 3, *destination = (const __u16 *)&action->macs;
	return addresses_have_changed(&signature->tuple, since) ||
	       (action->is_translated && addresses_have_changed(&action->tuple, since)) ||
	       has_changed(from, LINK_SUBJECT, since) || has_changed(action->link, LINK_SUBJECT, since) ||
	       mac_has_changed(source, since) || mac_has_changed(destination, since) ||
	       (action->delivery == ENCAPSULATED && mac_has_changed((const __u16 *)&action->outer_eth, since));
}

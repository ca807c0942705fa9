// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Checks the sequence numbers of cached TCP connections on behalf of conntrack.
//
// Conntrack sees few packets of a cached connection, so conntrack's sequence numbers are outdated. The agent therefore turns off
// the window check for that conntrack entry, which is then called "relaxed". With a relaxed entry, conntrack would accept a stray
// FIN, distrust a valid reset, and wait for acknowledgements that it has missed. The functions in this file correct these three
// problems (net/netfilter/nf_conntrack_proto_tcp.c, `nf_conntrack_tcp_packet`).

#pragma once

#include "conntrack.h"
#include "flows.h"

// linux/netfilter/nf_conntrack_tcp.h, and `enum tcp_bit_set`
enum { TCP_CONNTRACK_ESTABLISHED = 3, TCP_CONNTRACK_CLOSE_WAIT = 5, TCP_CONNTRACK_TIME_WAIT = 7, TCP_SYN_SET = 0 };
enum { IP_CT_TCP_FLAG_WINDOW_SCALE = 1, IP_CT_TCP_FLAG_BE_LIBERAL = 8, IP_CT_TCP_FLAG_MAXACK_SET = 32 };

// Sequence numbers may be this far outside the window, as in conntrack (MAXACKWINCONST).
enum { WINDOW_SLACK = 66000 };
// Offsets in the TCP header.
enum { SEQUENCE_AT = 4, FLAGS_AT = 12, CHECKSUM_AT = 16 };

// The sequence numbers that one end of a connection has sent.
struct side {
	__u32 end; // the sequence number after its newest byte
	__u32 ack; // its latest acknowledgement, even if that segment was outside the window
	__u32 window; // its largest window
	__u32 scale;
};

struct sequences {
	struct side sides[2]; // the client and the server
	__u64 start; // of the conntrack entry
	__u32 reset; // the real sequence number of a reset that is passing conntrack
	__u32 requested; // when the agent was last asked to turn off the window check, in ticks
	__u32 has_windows; // 0 if conntrack missed the handshake, and so does not know the window scales
	__u32 awaits_relaxing; // conntrack still checks windows, so it must see every segment
};

// The key is the connection's original tuple. The agent deletes the elements of connections that conntrack has forgotten,
// and a restarted agent keeps using the map. If you change the map's layout, also change its name (`SEQUENCES` in connections.rs).
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 131072);
	__type(key, struct tuple);
	__type(value, struct sequences);
} sequences_v1 SEC(".maps");

// The original tuples of the conntrack entries whose window check the agent should turn off.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} requests SEC(".maps");

// A filter that spares most other connections the lookups in conntrack and in `sequences_v1`. Its index is the XOR of a tuple's ports.
//
// The element at ROUND counts the agent's cleanups of `sequences_v1` (`AdoptedPorts` in connections.rs). The other elements hold the
// last round in which they are valid. In each cleanup, the agent renews the elements of the remaining connections, and then begins the
// next round. No element is ever cleared, so the agent cannot undo a concurrent adoption. Until the first cleanup, all are valid.
enum { ROUND = 1 << 16 };

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, ROUND + 1);
	__type(key, __u32);
	__type(value, __u32);
} adopted_ports SEC(".maps");

always_inline __u32 *adopted_at(__u32 index)
{
	return bpf_map_lookup_elem(&adopted_ports, &index);
}

// Returns false if the connection of a tuple, in either direction, is certainly not in `sequences_v1`.
always_inline int may_be_adopted(const struct tuple *tuple)
{
	const __u32 *round = adopted_at(ROUND), *last_round = adopted_at(be16(tuple->source_port ^ tuple->destination_port));
	return !round || !last_round || *last_round >= *round;
}

// Adds a connection's ports before and after NAT to the filter.
noinline void mark_adopted(const struct nf_conn *connection)
{
	__u32 *original = adopted_at(be16(connection->tuplehash[0].tuple.src.u.all ^ connection->tuplehash[0].tuple.dst.u.all));
	__u32 *reply = adopted_at(be16(connection->tuplehash[1].tuple.src.u.all ^ connection->tuplehash[1].tuple.dst.u.all));
	const __u32 *round = adopted_at(ROUND);
	if (original && reply && round)
		*original = *reply = *round + 1;
}

always_inline int is_relaxed(const struct nf_conn *connection)
{
	return connection->proto.tcp.seen[0].flags & connection->proto.tcp.seen[1].flags & IP_CT_TCP_FLAG_BE_LIBERAL;
}

always_inline int is_established(const struct nf_conn *connection)
{
	return connection->proto.tcp.state == TCP_CONNTRACK_ESTABLISHED && connection->status & IPS_ASSURED;
}

always_inline int is_near(__u32 one, __u32 other, __u32 distance)
{
	return one - other + distance <= 2 * distance;
}

// Records a segment. Returns false if it is outside the receiver's window.
//
// A segment is also valid if it is near the receiver's latest acknowledgement. This check corrects the recorded sequence numbers
// after packets have bypassed the BPF programs. A sender cannot abuse the check without the receiver's help.
noinline int follow(struct sequences *known, __u32 is_reply, const struct packet *packet)
{
	struct side *sender = &known->sides[is_reply & 1], *receiver = &known->sides[~is_reply & 1];
	const struct segment *segment = &packet->segment;
	__u32 reach = receiver->window + WINDOW_SLACK;
	int continues = is_near(segment->sequence, sender->end, reach);
	int is_inside = continues || is_near(segment->sequence, receiver->ack, reach) || !known->has_windows;
	if (packet->control & ~FIN)
		return is_inside;
	sender->ack = segment->ack;
	if (!is_inside)
		return 0;
	if (!continues || (int)(segment->end - sender->end) > 0)
		sender->end = segment->end;
	__u32 window = (__u32)segment->window << sender->scale;
	if (window > sender->window)
		sender->window = window;
	return 1;
}

// Replaces a word of the TCP header. Both values are in network byte order.
always_inline void replace_word(struct __sk_buff *skb, const struct packet *packet, __u32 at, __u32 old, __u32 new)
{
	if (!bpf_skb_store_bytes(skb, packet->segment.offset + at, &new, sizeof(new), 0))
		bpf_l4_csum_replace(skb, packet->segment.offset + CHECKSUM_AT, old, new, sizeof(new));
}

always_inline void set_sequence(struct __sk_buff *skb, const struct packet *packet, __u32 sequence)
{
	replace_word(skb, packet, SEQUENCE_AT, be32(packet->segment.sequence), be32(sequence));
}

// Turns a FIN outside the window into a segment that the receiver acknowledges, as it does with a keepalive probe. If the recorded
// sequence numbers were wrong, that acknowledgement corrects them before the FIN is retransmitted.
noinline void disarm_fin(struct __sk_buff *skb, const struct packet *packet)
{
	__u32 word;
	if (bpf_skb_load_bytes(skb, packet->segment.offset + FLAGS_AT, &word, sizeof(word)))
		return;
	replace_word(skb, packet, FLAGS_AT, word, word & ~be32(FIN << 16));
	if (packet->segment.end == packet->segment.sequence + 1)
		set_sequence(skb, packet, packet->segment.sequence - 1);
}

// Conntrack accepts a reset only if the reset has the last sequence number that conntrack has seen acknowledged. This function
// gives a valid reset that sequence number. After conntrack has seen the reset, `finish_segment` restores the original number.
noinline void prepare_reset(struct __sk_buff *skb, const struct nf_conn *connection, struct sequences *known, __u32 is_reply,
			    const struct packet *packet)
{
	const struct ip_ct_tcp *tcp = &connection->proto.tcp;
	__u32 sequence = packet->segment.sequence;
	if (sequence != known->sides[is_reply & 1].end && sequence != known->sides[~is_reply & 1].ack)
		return;
	__u32 acks[2] = { tcp->seen[0].td_maxack, tcp->seen[1].td_maxack };
	__u8 flags[2] = { tcp->seen[0].flags, tcp->seen[1].flags };
	// Prevents clang from computing a variable offset into the conntrack entry, which the verifier would reject.
	asm volatile("" : "+r"(acks[0]), "+r"(acks[1]), "+r"(flags[0]), "+r"(flags[1]));
	__u32 expected = is_reply ? acks[0] : acks[1];
	if (!((is_reply ? flags[0] : flags[1]) & IP_CT_TCP_FLAG_MAXACK_SET) || sequence == expected)
		return;
	known->reset = sequence;
	set_sequence(skb, packet, expected);
	skb->tc_index = CHANGED_RESET;
}

// Returns true if a reset answers a SYN that conntrack has ignored. Such a reset has no sequence number of the connection.
always_inline int refuses_syn(const struct nf_conn *connection, __u32 is_reply, const struct packet *packet)
{
	const struct ip_ct_tcp *tcp = &connection->proto.tcp;
	return tcp->last_index == TCP_SYN_SET && tcp->last_dir != is_reply && tcp->last_end == packet->segment.ack;
}

always_inline struct sequences *sequences_of(const struct nf_conn *connection, const struct packet *packet, struct tuple *key)
{
	*key = packet->signature.tuple;
	copy_tuple(key, connection, 0);
	return bpf_map_lookup_elem(&sequences_v1, key);
}

// Handles a TCP segment before conntrack sees it. Returns false if it must be dropped.
noinline int check_segment(struct __sk_buff *skb, const struct packet *packet)
{
	struct tuple key;
	__u32 is_reply;
	if (packet->control & SYN || !may_be_adopted(&packet->signature.tuple))
		return 1;
	struct nf_conn *connection = find_connection(skb, &packet->signature.tuple, &is_reply);
	if (!connection)
		return 1;
	struct sequences *known = sequences_of(connection, packet, &key);
	__u8 state = connection->proto.tcp.state;
	int passes = 1;
	if (known && (state < TCP_CONNTRACK_ESTABLISHED || known->start != start_of(connection))) {
		// The recorded sequence numbers belong to an earlier connection or conntrack entry with the same ports.
		bpf_map_delete_elem(&sequences_v1, &key);
	} else if (known && state < TCP_CONNTRACK_TIME_WAIT) {
		int is_inside = follow(known, is_reply, packet);
		__u8 control = is_relaxed(connection) ? packet->control : 0;
		if (control & RST && is_inside)
			prepare_reset(skb, connection, known, is_reply, packet);
		else if (control & RST)
			passes = state != TCP_CONNTRACK_ESTABLISHED || refuses_syn(connection, is_reply, packet);
		else if (control & FIN && !is_inside)
			disarm_fin(skb, packet);
	}
	bpf_ct_release(connection);
	return passes;
}

// Handles a TCP segment after conntrack has seen it. `mark` is the segment's `tc_index`. Returns true if conntrack's window check
// is off in at least one direction. The check is off in only one direction after a new connection has reused the conntrack entry of
// a cached connection.
noinline int finish_segment(struct __sk_buff *skb, const struct packet *packet, __u32 mark)
{
	struct tuple key;
	__u32 is_reply;
	if (mark != CHANGED_RESET && (packet->control || !may_be_adopted(&packet->signature.tuple)))
		return 0;
	// Reading the attached entry is faster than a conntrack lookup.
	const struct nf_conn *attached = (const void *)(kernel_field((const struct sk_buff *)skb, _nfct) & ~(unsigned long)NFCT_INFOMASK);
	__u8 flags = attached ? kernel_field(attached, proto.tcp.seen[0].flags) | kernel_field(attached, proto.tcp.seen[1].flags) : 0;
	if (mark != CHANGED_RESET && !(flags & IP_CT_TCP_FLAG_BE_LIBERAL))
		return 0;
	reverse(&packet->signature.tuple, &key);
	struct nf_conn *connection = find_connection(skb, &key, &is_reply);
	if (!connection)
		return 0;
	const struct sequences *known = is_relaxed(connection) ? sequences_of(connection, packet, &key) : NULL;
	if (known && mark == CHANGED_RESET)
		set_sequence(skb, packet, known->reset);
	else if (known && is_established(connection))
		bpf_ct_change_timeout(connection, settings.established_ms);
	else if (known && connection->proto.tcp.state == TCP_CONNTRACK_CLOSE_WAIT)
		bpf_ct_change_timeout(connection, settings.close_wait_ms);
	int was_relaxed = (connection->proto.tcp.seen[0].flags ^ connection->proto.tcp.seen[1].flags) & IP_CT_TCP_FLAG_BE_LIBERAL;
	bpf_ct_release(connection);
	return known || was_relaxed;
}

// Starts to track a connection's sequence numbers, and asks the agent to turn off conntrack's window check for the connection.
// Returns true once the check is off.
noinline int adopt(const struct nf_conn *connection, __u32 is_reply, const struct packet *packet)
{
	const struct ip_ct_tcp *tcp = &connection->proto.tcp;
	struct tuple key;
	struct sequences *known = sequences_of(connection, packet, &key);
	__u32 now = now_in_ticks();
	int relaxed = is_relaxed(connection);
	if (known)
		mark_adopted(connection);
	if (known && relaxed)
		known->awaits_relaxing = 0;
	if (known && (relaxed || now - known->requested < LEASE_TICKS))
		return relaxed;
	const struct segment *segment = &packet->segment;
	struct sequences first = {
		.sides = { { is_reply ? segment->ack : segment->end, is_reply ? segment->sequence : segment->ack,
			     tcp->seen[0].td_maxwin, tcp->seen[0].td_scale },
			   { is_reply ? segment->end : segment->ack, is_reply ? segment->ack : segment->sequence,
			     tcp->seen[1].td_maxwin, tcp->seen[1].td_scale } },
		.start = start_of(connection),
		.requested = now,
		.has_windows = !relaxed || tcp->seen[0].flags & IP_CT_TCP_FLAG_WINDOW_SCALE,
		.awaits_relaxing = !relaxed,
	};
	if (bpf_map_update_elem(&sequences_v1, &key, &first, BPF_ANY))
		return 0;
	mark_adopted(connection);
	if (!relaxed)
		bpf_ringbuf_output(&requests, &key, sizeof(key), 0);
	return relaxed;
}

// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Reads conntrack entries.

#pragma once

#include "packet.h"

struct nf_ct_ext;
enum nf_ct_ext_id { NF_CT_EXT_HELPER, NF_CT_EXT_TSTAMP, NF_CT_EXT_TIMEOUT };

union nf_inet_addr {
	__u32 all[4];
} from_btf;

struct nf_conntrack_tuple {
	struct nf_conntrack_man {
		union nf_inet_addr u3;
		union nf_conntrack_man_proto {
			__u16 all;
		} from_btf u;
	} from_btf src;
	struct {
		union nf_inet_addr u3;
		union {
			__u16 all;
		} from_btf u;
	} from_btf dst;
} from_btf;

struct nf_conntrack_tuple_hash {
	struct nf_conntrack_tuple tuple;
} from_btf;

struct ip_ct_tcp_state {
	__u32 td_end, td_maxwin, td_maxack;
	__u8 td_scale, flags;
} from_btf;

struct nf_conn {
	struct nf_conntrack_tuple_hash tuplehash[2];
	unsigned long status;
	struct nf_ct_ext *ext;
	union nf_conntrack_proto {
		struct ip_ct_tcp {
			struct ip_ct_tcp_state seen[2];
			__u8 state, last_dir, last_index;
			__u32 last_end;
		} from_btf tcp;
		struct nf_ct_udp {
			unsigned long stream_ts;
		} from_btf udp;
	} from_btf proto;
} from_btf;

// The first version of the struct, which all kernels accept (net/netfilter/nf_conntrack_bpf.c).
struct bpf_ct_opts {
	int netns_id, error;
	__u8 l4proto, dir, reserved[2];
};

// linux/bpf.h
struct bpf_sock_tuple {
	union {
		struct {
			__u32 saddr, daddr;
			__u16 sport, dport;
		} ipv4;
		struct {
			__u32 saddr[4], daddr[4];
			__u16 sport, dport;
		} ipv6;
	};
};

extern struct nf_conn *bpf_skb_ct_lookup(struct __sk_buff *skb, struct bpf_sock_tuple *tuple, __u32 tuple_size,
					 struct bpf_ct_opts *options, __u32 options_size) __attribute__((section(".ksyms")));
extern int bpf_ct_change_timeout(struct nf_conn *connection, __u32 milliseconds) __attribute__((section(".ksyms")));
extern void bpf_ct_release(struct nf_conn *connection) __attribute__((section(".ksyms")));

// linux/netfilter/nf_conntrack_common.h
enum { NFCT_INFOMASK = 7, IP_CT_ESTABLISHED = 0, IP_CT_NEW = 2, IP_CT_ESTABLISHED_REPLY = 3, BPF_F_CURRENT_NETNS = -1 };
enum { IPS_SEEN_REPLY = 2, IPS_ASSURED = 4, IPS_SEQ_ADJUST = 64 };

// Returns the conntrack entry of a tuple, and sets `is_reply` to the tuple's direction. The caller must release the entry.
always_inline struct nf_conn *find_connection(struct __sk_buff *skb, const struct tuple *tuple, __u32 *is_reply)
{
	struct bpf_ct_opts options = { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = tuple->protocol };
	struct bpf_sock_tuple key;
	struct nf_conn *connection;
	__builtin_memcpy(&key, tuple, sizeof(key));
	if (tuple->is_ipv6) {
		connection = bpf_skb_ct_lookup(skb, &key, sizeof(key.ipv6), &options, sizeof(options));
	} else {
		key.ipv4.daddr = tuple->destination[0];
		key.ipv4.sport = tuple->source_port;
		key.ipv4.dport = tuple->destination_port;
		connection = bpf_skb_ct_lookup(skb, &key, sizeof(key.ipv4), &options, sizeof(options));
	}
	*is_reply = options.dir != 0;
	return connection;
}

// The verifier accepts only constant offsets into an entry, so `direction` must be a constant.
#define copy_tuple(to, connection, direction)                                                      \
	do {                                                                                       \
		_Pragma("unroll") for (int word = 0; word < 4; word++) {                           \
			(to)->source[word] = (connection)->tuplehash[direction].tuple.src.u3.all[word];      \
			(to)->destination[word] = (connection)->tuplehash[direction].tuple.dst.u3.all[word]; \
		}                                                                                  \
		(to)->source_port = (connection)->tuplehash[direction].tuple.src.u.all;            \
		(to)->destination_port = (connection)->tuplehash[direction].tuple.dst.u.all;       \
	} while (0)

// Returns the address of an extension of the entry, or NULL. The list of offsets is the first field of `nf_ct_ext`.
#define extension_of(connection, name)                                                             \
	({                                                                                         \
		const __u8 *extensions = (const void *)(connection)->ext;                          \
		__u8 position = 0;                                                                 \
		if (has_kernel_constant(enum nf_ct_ext_id, name))                                  \
			bpf_probe_read_kernel(&position, 1, extensions + kernel_constant(enum nf_ct_ext_id, name)); \
		position ? extensions + position : NULL;                                           \
	})

// linux/netfilter/nf_conntrack_timestamp.h. `stop` is set when the entry is deleted.
struct timestamps {
	__u64 start, stop;
};

// Returns the start time of a conntrack entry, or 0 if the entry has no timestamp. The start time distinguishes the entry from a
// later entry with the same tuples.
always_inline __u64 start_of(const struct nf_conn *connection)
{
	const void *timestamps = extension_of(connection, NF_CT_EXT_TSTAMP);
	__u64 start = 0;
	if (timestamps)
		bpf_probe_read_kernel(&start, sizeof(start), timestamps);
	return start;
}

// Returns the ID by which the flow log identifies a connection (`connection_id` in bytes.rs).
always_inline __u64 identify(const struct nf_conn *connection, __u64 start)
{
	return start ^ (__u64)be16(connection->tuplehash[0].tuple.src.u.all) << 48;
}

// Returns true if conntrack must see every packet of the connection, because of a helper or a timeout policy.
always_inline int needs_every_packet(const struct nf_conn *connection)
{
	return connection->status & IPS_SEQ_ADJUST || extension_of(connection, NF_CT_EXT_HELPER) ||
	       extension_of(connection, NF_CT_EXT_TIMEOUT);
}

// Returns true if the next datagram makes conntrack treat the flow as a stream, which has a longer timeout
// (net/netfilter/nf_conntrack_proto_udp.c, `nf_conntrack_udp_packet`).
always_inline int becomes_stream(const struct nf_conn *unreferenced)
{
	return (kernel_field(unreferenced, status) & (IPS_SEEN_REPLY | IPS_ASSURED)) == IPS_SEEN_REPLY &&
	       (long)(bpf_jiffies64() - kernel_field(unreferenced, proto.udp.stream_ts)) > 0;
}

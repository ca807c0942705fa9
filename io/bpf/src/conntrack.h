// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Checks a packet's conntrack entry, and corrects the timeout of connections whose packets conntrack rarely sees.

#pragma once

#include "flows.h"

struct nf_ct_ext {
	__u8 offset[1]; // the first extension is the helper (NF_CT_EXT_HELPER)
} from_btf;

enum nf_ct_ext_id { NF_CT_EXT_TSTAMP };

struct nf_conntrack_tuple_hash {
	struct nf_conntrack_tuple {
		struct nf_conntrack_man {
			union nf_conntrack_man_proto {
				__u16 all;
			} from_btf u;
		} from_btf src;
	} from_btf tuple;
} from_btf;

struct nf_conn {
	struct nf_conntrack_tuple_hash tuplehash[2];
	unsigned long status;
	struct nf_ct_ext *ext;
	union nf_conntrack_proto {
		struct ip_ct_tcp {
			__u8 state;
		} from_btf tcp;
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

// linux/netfilter/nf_conntrack_common.h and nf_conntrack_tcp.h
enum { NFCT_INFOMASK = 7, IP_CT_NEW = 2, IP_CT_ESTABLISHED_REPLY = 3, IPS_ASSURED = 4, IPS_SEQ_ADJUST = 64 };
enum { TCP_CONNTRACK_SYN_RECV = 2, TCP_CONNTRACK_ESTABLISHED = 3, BPF_F_CURRENT_NETNS = -1 };

// Returns the ID by which the flow log knows a connection (`connection_id` in bytes.rs), or 0 if it has no timestamp.
always_inline __u64 identify(const struct nf_conn *connection)
{
	const __u8 *extensions = (const void *)connection->ext;
	__u8 position = 0;
	__u64 start = 0;
	if (!has_kernel_constant(enum nf_ct_ext_id, NF_CT_EXT_TSTAMP))
		return 0;
	// The list of offsets is the first field of `nf_ct_ext`, and the start is the first of `nf_conn_tstamp`.
	bpf_probe_read_kernel(&position, sizeof(position), extensions + kernel_constant(enum nf_ct_ext_id, NF_CT_EXT_TSTAMP));
	if (position)
		bpf_probe_read_kernel(&start, sizeof(start), extensions + position);
	return start ? start ^ (__u64)be16(connection->tuplehash[0].tuple.src.u.all) << 48 : 0;
}

// Returns true if conntrack assigned the packet to the connection of `tuple`, in that direction, and the connection is open and
// needs no helper. The kernel does not translate an invalid or untracked packet, so such a packet cannot stand for its flow.
//
// Also sets the timeout of an established TCP connection. Conntrack sees some data but not its acknowledgement, and would forget
// the idle connection after five minutes (nf_conntrack_tcp_timeout_unacknowledged).
//
// If `action` is not NULL, records in it where the packet's bytes are counted.
noinline int refresh_connection(struct __sk_buff *skb, const struct tuple *tuple, __u32 timeout_ms, struct action *action)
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
	if (!connection)
		return 0;
	unsigned long attached = kernel_field((const struct sk_buff *)skb, _nfct), info = attached & NFCT_INFOMASK;
	int is_cacheable = attached - info == (unsigned long)connection;
	if (is_cacheable && tuple->protocol == TCP) {
		__u8 state = connection->proto.tcp.state;
		if (state == TCP_CONNTRACK_ESTABLISHED && connection->status & IPS_ASSURED)
			bpf_ct_change_timeout(connection, timeout_ms);
		else
			is_cacheable = state == TCP_CONNTRACK_SYN_RECV && options.dir;
	}
	is_cacheable = is_cacheable && (options.dir ? info == IP_CT_ESTABLISHED_REPLY : info <= IP_CT_NEW) &&
		       !(connection->status & IPS_SEQ_ADJUST) && !(connection->ext && connection->ext->offset[0]);
	if (action) {
		action->connection = settings.counts_bytes ? identify(connection) : 0;
		action->is_reply = options.dir;
	}
	bpf_ct_release(connection);
	return is_cacheable;
}

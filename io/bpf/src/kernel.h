// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// Kernel definitions that the programs use: helpers, kfuncs, packet headers, and the fields of kernel structs. libbpf
// relocates those fields by the running kernel's BTF.

#pragma once

typedef unsigned char __u8;
typedef unsigned short __u16;
typedef unsigned int __u32;
typedef unsigned long long __u64;

#define SEC(name) __attribute__((section(name), used))
#define always_inline static inline __attribute__((always_inline))
#define noinline static __attribute__((noinline))
#define from_btf __attribute__((preserve_access_index))
#define likely(x) __builtin_expect(!!(x), 1)
#define NULL ((void *)0)
#define offset(type, field) ((__u32)__builtin_offsetof(type, field))
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define be16(x) ((__u16)__builtin_bswap16(x))
#define be32(x) ((__u32)__builtin_bswap32(x))
#else
#define be16(x) ((__u16)(x))
#define be32(x) ((__u32)(x))
#endif

// Map definitions in BTF, as in libbpf's bpf_helpers.h (Documentation/bpf/maps.rst).
#define __uint(name, value) int(*name)[value]
#define __type(name, of) typeof(of) *name

enum { BPF_MAP_TYPE_HASH = 1, BPF_MAP_TYPE_ARRAY = 2, BPF_MAP_TYPE_PERCPU_ARRAY = 6, BPF_MAP_TYPE_RINGBUF = 27 };
enum { BPF_F_NO_PREALLOC = 1, BPF_ANY = 0, BPF_NOEXIST = 1 };

struct bpf_spin_lock {
	__u32 val;
};

// Helpers (linux/bpf.h, `___BPF_FUNC_MAPPER`).
static void *(*bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static long (*bpf_map_update_elem)(void *map, const void *key, const void *value, __u64 flags) = (void *)2;
static long (*bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static __u64 (*bpf_ktime_get_ns)(void) = (void *)5;
static long (*bpf_skb_store_bytes)(void *skb, __u32 at, const void *from, __u32 size, __u64 flags) = (void *)9;
static long (*bpf_l4_csum_replace)(void *skb, __u32 at, __u64 from, __u64 to, __u64 flags) = (void *)11;
static long (*bpf_redirect)(__u32 link, __u64 flags) = (void *)23;
static long (*bpf_skb_load_bytes)(const void *skb, __u32 at, void *to, __u32 size) = (void *)26;
static long (*bpf_csum_diff)(const void *from, __u32 from_size, const void *to, __u32 to_size, __u32 seed) = (void *)28;
static long (*bpf_skb_change_type)(void *skb, __u32 type) = (void *)32;
static __u32 (*bpf_get_hash_recalc)(void *skb) = (void *)34;
static long (*bpf_skb_pull_data)(void *skb, __u32 length) = (void *)39;
static long (*bpf_csum_update)(void *skb, __u32 sum) = (void *)40;
static long (*bpf_skb_adjust_room)(void *skb, int difference, __u32 mode, __u64 flags) = (void *)50;
static long (*bpf_spin_lock)(struct bpf_spin_lock *lock) = (void *)93;
static long (*bpf_spin_unlock)(struct bpf_spin_lock *lock) = (void *)94;
static long (*bpf_probe_read_kernel)(void *to, __u32 size, const void *from) = (void *)113;
static long (*bpf_probe_read_kernel_str)(void *to, __u32 size, const void *from) = (void *)115;
static __u64 (*bpf_jiffies64)(void) = (void *)118;
static __u64 (*bpf_ktime_get_boot_ns)(void) = (void *)125;
static long (*bpf_ringbuf_output)(void *ring, const void *data, __u64 size, __u64 flags) = (void *)130;
static long (*bpf_csum_level)(void *skb, __u64 level) = (void *)135;
static long (*bpf_redirect_peer)(__u32 link, __u64 flags) = (void *)155;
static __u64 (*bpf_ktime_get_coarse_ns)(void) = (void *)160;
struct bpf_dynptr;
static long (*bpf_dynptr_read)(void *to, __u32 length, const struct bpf_dynptr *from, __u32 at,
			       __u64 flags) = (void *)201;

struct bpf_dynptr {
	__u64 : 64;
	__u64 : 64;
} __attribute__((aligned(8)));

// linux/bpf.h
struct __sk_buff {
	__u32 len;
	__u32 pkt_type;
	__u32 mark;
	__u32 queue_mapping;
	__u32 protocol;
	__u32 vlan_present;
	__u32 vlan_tci;
	__u32 vlan_proto;
	__u32 priority;
	__u32 ingress_ifindex;
	__u32 ifindex;
	__u32 tc_index;
	__u32 cb[5];
	__u32 hash;
	__u32 tc_classid;
	__u32 data;
	__u32 data_end;
	__u32 unused[20];
	__u32 gso_segs;
	__u32 socket[2];
	__u32 gso_size;
};

_Static_assert(offset(struct __sk_buff, gso_segs) == 164 && offset(struct __sk_buff, gso_size) == 176, "as in linux/bpf.h");

// Flags of bpf_redirect, bpf_l4_csum_replace, bpf_csum_level and bpf_skb_adjust_room (linux/bpf.h).
enum { BPF_F_INGRESS = 1, BPF_F_PSEUDO_HDR = 1 << 4, BPF_F_MARK_MANGLED_0 = 1 << 5, BPF_CSUM_LEVEL_DEC = 2, BPF_ADJ_ROOM_MAC = 1 };
enum {
	BPF_F_ADJ_ROOM_FIXED_GSO = 1 << 0,
	BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 = 1 << 1,
	BPF_F_ADJ_ROOM_ENCAP_L4_UDP = 1 << 4,
	BPF_F_ADJ_ROOM_NO_CSUM_RESET = 1 << 5,
	BPF_F_ADJ_ROOM_ENCAP_L2_ETH = 1 << 6,
	BPF_F_ADJ_ROOM_DECAP_L3_IPV6 = 1 << 8,
	BPF_F_ADJ_ROOM_DECAP_L4_UDP = 1 << 10,
};
#define BPF_F_ADJ_ROOM_ENCAP_L2(length) ((__u64)(length) << 56)

enum { TC_ACT_UNSPEC = -1, TC_ACT_SHOT = 2, NF_DROP = 0, NF_ACCEPT = 1, PACKET_HOST = 0 };

struct Qdisc {
	__u32 handle;
} from_btf;

struct net_device {
	char name[16];
	void *rx_handler;
	struct Qdisc *qdisc;
	const unsigned char *dev_addr;
} from_btf;

struct sk_buff {
	struct net_device *dev;
	unsigned int len;
	__u16 network_header;
	unsigned char *head;
	unsigned char *data;
	unsigned long _nfct;
	__u8 active_extensions;
} from_btf;

enum skb_ext_id { SKB_EXT_SEC_PATH };

// Reads a field of a kernel struct through any pointer. This also works before Linux 6.2, which lacks bpf_rdonly_cast.
#define kernel_field(pointer, field)                                                               \
	({                                                                                         \
		typeof(((void)0, (pointer)->field)) value;                                         \
		bpf_probe_read_kernel(&value, sizeof(value), &(pointer)->field);                   \
		value;                                                                             \
	})

// Whether the running kernel's enum has a constant, and its value (libbpf, bpf_core_read.h: bpf_core_enum_value).
#define has_kernel_constant(type, name) __builtin_preserve_enum_value(*(typeof(type) *)name, 0)
#define kernel_constant(type, name) __builtin_preserve_enum_value(*(typeof(type) *)name, 1)

struct nf_hook_state {
	struct net_device *in;
} from_btf;

struct bpf_nf_ctx {
	const struct nf_hook_state *state;
	struct sk_buff *skb;
} from_btf;

// Packet headers (linux/if_ether.h, linux/ip.h, linux/ipv6.h).
struct ethhdr {
	__u8 h_dest[6];
	__u8 h_source[6];
	__u16 h_proto;
};

struct iphdr {
	__u8 version_ihl;
	__u8 tos;
	__u16 tot_len;
	__u16 id;
	__u16 frag_off;
	__u8 ttl;
	__u8 protocol;
	__u16 check;
	__u32 saddr;
	__u32 daddr;
};

struct in6_addr {
	__u32 words[4];
};

struct ipv6hdr {
	__u32 version_class_flow;
	__u16 payload_len;
	__u8 nexthdr;
	__u8 hop_limit;
	struct in6_addr saddr;
	struct in6_addr daddr;
};

enum { ETH_P_IP = 0x0800, ETH_P_ARP = 0x0806, ETH_P_IPV6 = 0x86dd };
enum { TCP = 6, UDP = 17, ICMP = 1, IPV6_FRAGMENT = 44, ICMPV6 = 58 };

// Kernel functions (Documentation/bpf/kfuncs.rst).
extern int bpf_dynptr_from_skb(struct __sk_buff *skb, __u64 flags, struct bpf_dynptr *packet)
	__attribute__((section(".ksyms")));
extern void *bpf_cast_to_kern_ctx(void *ctx) __attribute__((section(".ksyms")));
extern void *bpf_rdonly_cast(const void *object, __u32 type) __attribute__((section(".ksyms")));

// BTF id of a type in the running kernel (libbpf, bpf_core_read.h: BPF_CORE_TYPE_ID_TARGET).
#define kernel_type(type) ((__u32)__builtin_btf_type_id(*(typeof(type) *)0, 1))

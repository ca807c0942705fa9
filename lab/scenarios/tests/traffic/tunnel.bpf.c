// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// A stand-in for a tunnel in the style of Cilium, for one pod on each of two hosts. It has no conntrack, policy, Services or map
// lookups, so it is faster than a real one could be. The compiler's command line defines TUNNEL and POD (link indexes), PEER (an
// IPv4 address) and POD_MAC (a list of bytes).

typedef unsigned char __u8;
typedef unsigned int __u32;

#define SEC(name) __attribute__((section(name), used))

enum { TC_ACT_UNSPEC = -1, TC_ACT_SHOT = 2, BPF_F_ZERO_CSUM_TX = 2, PACKET_HOST = 0 };

struct __sk_buff {
	__u32 unused[19];
	__u32 data, data_end;
};

struct bpf_tunnel_key {
	__u32 tunnel_id, remote_ipv4, unused[3];
	__u8 tunnel_tos, tunnel_ttl, padding[2];
};

static long (*bpf_skb_set_tunnel_key)(void *skb, const void *key, __u32 size, unsigned long flags) = (void *)21;
static long (*bpf_redirect)(__u32 link, unsigned long flags) = (void *)23;
static long (*bpf_skb_change_type)(void *skb, __u32 type) = (void *)32;
static long (*bpf_redirect_peer)(__u32 link, unsigned long flags) = (void *)155;

char LICENSE[] SEC("license") = "GPL";

// Returns the frame if it is TCP or UDP. The host's kernel handles ARP and neighbor discovery.
static inline __attribute__((always_inline)) __u8 *transport_frame(struct __sk_buff *skb)
{
	__u8 *frame = (void *)(long)skb->data;
	if (frame + 34 > (__u8 *)(long)skb->data_end || (frame[13] != 0x00 && frame[13] != 0xdd))
		return 0;
	__u8 protocol = frame[13] ? frame[20] : frame[23];
	return protocol == 6 || protocol == 17 ? frame : 0;
}

SEC("from_pod") int encapsulate(struct __sk_buff *skb)
{
	const struct bpf_tunnel_key key = { .tunnel_id = 78, .remote_ipv4 = PEER, .tunnel_ttl = 64 };
	if (!transport_frame(skb))
		return TC_ACT_UNSPEC;
	return bpf_skb_set_tunnel_key(skb, &key, sizeof(key), BPF_F_ZERO_CSUM_TX) ? TC_ACT_SHOT : bpf_redirect(TUNNEL, 0);
}

SEC("from_tunnel") int deliver(struct __sk_buff *skb)
{
	const __u8 mac[6] = { POD_MAC };
	__u8 *frame = transport_frame(skb);
	if (!frame)
		return TC_ACT_UNSPEC;
#pragma unroll
	for (int i = 0; i < 6; i++)
		frame[i] = mac[i];
	bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(POD, 0);
}

// SPDX-License-Identifier: GPL-2.0-only OR Apache-2.0
//
// The anti-spoofing programs (guards). `tartan_pod` checks packets that a pod sends, and the other two check packets to the node itself.

#include "guard.h"

char LICENSE[] SEC("license") = "GPL";

struct vni {
	__u16 port;
	__u16 zero;
	__u8 vni[4];
};

set(vnis, struct vni, 65536);

// Caches node addresses in an array, indexed by their low bits, to avoid a hash lookup. If a node's slot is taken, its address is
// only in the map `nodes`. A slot is zeroed before it is reused, so a partial update shows at worst a node's address with some zero
// bytes.
enum { NODE_SLOTS = 4096 };

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, NODE_SLOTS);
	__type(key, __u32);
	__type(value, struct address);
} node_cache SEC(".maps");

SEC("tc") int tartan_pod(struct __sk_buff *skb)
{
	return guard_pod(skb);
}

// Returns the link on which the packet arrived. The cast makes the verifier faster (see `link_of` in guard.h).
always_inline const struct net_device *incoming_link(const struct bpf_nf_ctx *ctx)
{
	const struct nf_hook_state *state = bpf_rdonly_cast(ctx->state, kernel_type(struct nf_hook_state));
	return state->in;
}

// Returns the cache slot of a node address. The family is part of the index, because the addresses of dual-stack nodes
// often end with the same bits.
always_inline const struct address *cached_node(__u32 words, __u32 family)
{
	__u32 place = (be32(words) + family) % NODE_SLOTS;
	return bpf_map_lookup_elem(&node_cache, &place);
}

always_inline int is_cached_ipv4(__u32 of)
{
	const struct address *node = cached_node(of, be16(ETH_P_IP));
	return node && node->family == be16(ETH_P_IP) && node->words[0] == of;
}

always_inline int is_cached_ipv6(const __u32 *of)
{
	const struct address *node = cached_node(of[0] + of[1] + of[2] + of[3], be16(ETH_P_IPV6));
	return node && node->family == be16(ETH_P_IPV6) && is_same(node->words, of);
}

always_inline int deny_to_node(struct bpf_nf_ctx *ctx, __u64 reason)
{
	count(incoming_link(ctx), reason, ctx->skb->len);
	return NF_DROP;
}

// Checks a packet to this node whose source is not a node.
always_inline int from_unknown_node(struct bpf_nf_ctx *ctx, const struct bpf_dynptr *packet, const struct layer *layer)
{
	const struct net_device *in = incoming_link(ctx);
	__u8 port = port_kind(layer);
	int is_ours = in->name[0] == 't' &&
		      (in->name[1] == 't' || (in->name[1] == 'a' && in->name[2] == 'r' && in->name[3] == 't'));
	if (is_ours && port)
		return deny_to_node(ctx, port & TUNNEL_PORT ? TUNNEL : CONTROL);
	if (is_ours || layer->fragment)
		return NF_ACCEPT;
	if (layer->protocol == UDP) {
		struct vni key = { .port = layer->destination };
		// The VNI follows the UDP header and the first four bytes of the VXLAN header (RFC 7348, section 5).
		if (!bpf_dynptr_read(key.vni, 4, packet, layer->at + 12, 0)) {
			key.vni[3] = 0;
			return bpf_map_lookup_elem(&vnis, &key) ? deny_to_node(ctx, TUNNEL) : NF_ACCEPT;
		}
	}
	return port & TUNNEL_PORT ? deny_to_node(ctx, TUNNEL) : NF_ACCEPT;
}

noinline int check_ipv4(struct bpf_nf_ctx *ctx, const struct iphdr *ip)
{
	struct address from = { .family = be16(ETH_P_IP), .words = { ip->saddr } };
	if (is_node(&from))
		return NF_ACCEPT;
	struct bpf_dynptr packet;
	struct layer layer = {};
	read_ipv4(ip, 0, &layer);
	if (bpf_dynptr_from_skb((struct __sk_buff *)ctx->skb, 0, &packet) || !read_ports(&packet, &layer))
		return NF_ACCEPT;
	return from_unknown_node(ctx, &packet, &layer);
}

SEC("netfilter") int node_ipv4(struct bpf_nf_ctx *ctx)
{
	struct sk_buff *skb = ctx->skb;
	const struct iphdr *ip =
		bpf_rdonly_cast(skb->head + skb->network_header, kernel_type(struct iphdr));
	return likely(is_cached_ipv4(ip->saddr)) ? NF_ACCEPT : check_ipv4(ctx, ip);
}

noinline int check_ipv6(struct bpf_nf_ctx *ctx, const struct ipv6hdr *ip, const __u32 *source)
{
	struct address from = { .family = be16(ETH_P_IPV6) };
	__builtin_memcpy(from.words, source, 16);
	if (is_node(&from))
		return NF_ACCEPT;
	struct bpf_dynptr packet;
	struct layer layer = { .protocol = ip->nexthdr, .at = sizeof(*ip) };
	if (bpf_dynptr_from_skb((struct __sk_buff *)ctx->skb, 0, &packet) || !skip_extensions(&packet, &layer))
		return deny_to_node(ctx, OTHER);
	if (!read_ports(&packet, &layer))
		return NF_ACCEPT;
	return from_unknown_node(ctx, &packet, &layer);
}

SEC("netfilter") int node_ipv6(struct bpf_nf_ctx *ctx)
{
	struct sk_buff *skb = ctx->skb;
	const struct ipv6hdr *ip =
		bpf_rdonly_cast(skb->head + skb->network_header, kernel_type(struct ipv6hdr));
	// The verifier rejects a pointer into the result of bpf_rdonly_cast.
	__u32 source[4] = { ip->saddr.words[0], ip->saddr.words[1], ip->saddr.words[2], ip->saddr.words[3] };
	return likely(is_cached_ipv6(source)) ? NF_ACCEPT : check_ipv6(ctx, ip, source);
}

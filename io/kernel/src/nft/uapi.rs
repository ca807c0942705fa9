//! Constants of netfilter's netlink API, under the names that the C headers give them.
//!
//! `libc` lacks the nftables attributes and declares the other constants as `c_int`. Here each constant has the type of
//! the field that it goes into, so that it needs no cast and works as a pattern.

/// Returns the netlink message type (`nlmsg_type`) for a message of a netfilter subsystem.
pub(crate) const fn message_type(subsystem: u16, message: u8) -> u16 {
    subsystem << 8 | message as u16
}

/// Returns the bit of `ct state` for a value of `enum ip_conntrack_info`, like the kernel's `NF_CT_STATE_BIT`.
pub(crate) const fn ct_state_bit(info: u32) -> u32 {
    1 << (info % IP_CT_IS_REPLY + 1)
}

// --- linux/netfilter/nfnetlink.h ---

// Netfilter subsystems
pub(crate) const NFNL_SUBSYS_ULOG: u16 = 4;
pub(crate) const NFNL_SUBSYS_NFTABLES: u16 = 10;

// Messages that begin and end a batch
pub(crate) const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
pub(crate) const NFNL_MSG_BATCH_END: u16 = 0x11;

// enum nfnetlink_groups
pub(crate) const NFNLGRP_NFTABLES: u32 = 7;

// --- linux/netfilter.h and linux/netfilter_arp.h ---

// Protocol families
pub(crate) const NFPROTO_UNSPEC: u8 = 0;
pub(crate) const NFPROTO_INET: u8 = 1;
pub(crate) const NFPROTO_IPV4: u8 = 2;
pub(crate) const NFPROTO_ARP: u8 = 3;
pub(crate) const NFPROTO_BRIDGE: u8 = 7;
pub(crate) const NFPROTO_IPV6: u8 = 10;

// Netfilter verdicts
pub(crate) const NF_DROP: i32 = 0;
pub(crate) const NF_ACCEPT: i32 = 1;

// enum nf_inet_hooks
pub(crate) const NF_INET_PRE_ROUTING: u32 = 0;
pub(crate) const NF_INET_LOCAL_IN: u32 = 1;
pub(crate) const NF_INET_FORWARD: u32 = 2;
pub(crate) const NF_INET_LOCAL_OUT: u32 = 3;
pub(crate) const NF_INET_POST_ROUTING: u32 = 4;

// ARP hooks
pub(crate) const NF_ARP_IN: u32 = 0;

// --- linux/netfilter/nf_tables.h: messages and objects ---

// enum nf_tables_msg_types
pub(crate) const NFT_MSG_NEWTABLE: u8 = 0;
pub(crate) const NFT_MSG_GETTABLE: u8 = 1;
pub(crate) const NFT_MSG_DELTABLE: u8 = 2;
pub(crate) const NFT_MSG_NEWCHAIN: u8 = 3;
pub(crate) const NFT_MSG_GETCHAIN: u8 = 4;
pub(crate) const NFT_MSG_DELCHAIN: u8 = 5;
pub(crate) const NFT_MSG_NEWRULE: u8 = 6;
pub(crate) const NFT_MSG_GETRULE: u8 = 7;
pub(crate) const NFT_MSG_DELRULE: u8 = 8;
pub(crate) const NFT_MSG_NEWSET: u8 = 9;
pub(crate) const NFT_MSG_GETSET: u8 = 10;
pub(crate) const NFT_MSG_DELSET: u8 = 11;
pub(crate) const NFT_MSG_NEWSETELEM: u8 = 12;
pub(crate) const NFT_MSG_GETSETELEM: u8 = 13;
pub(crate) const NFT_MSG_DELSETELEM: u8 = 14;
pub(crate) const NFT_MSG_NEWGEN: u8 = 15;
pub(crate) const NFT_MSG_NEWFLOWTABLE: u8 = 22;
pub(crate) const NFT_MSG_GETFLOWTABLE: u8 = 23;
pub(crate) const NFT_MSG_DELFLOWTABLE: u8 = 24;
pub(crate) const NFTA_FLOWTABLE_TABLE: u16 = 1;
pub(crate) const NFTA_FLOWTABLE_NAME: u16 = 2;

// enum nft_list_attributes
pub(crate) const NFTA_LIST_ELEM: u16 = 1;

// enum nft_hook_attributes
pub(crate) const NFTA_HOOK_HOOKNUM: u16 = 1;
pub(crate) const NFTA_HOOK_PRIORITY: u16 = 2;

// enum nft_table_flags
pub(crate) const NFT_TABLE_F_OWNER: u32 = 0x2;
pub(crate) const NFT_TABLE_F_PERSIST: u32 = 0x4;

// enum nft_table_attributes
pub(crate) const NFTA_TABLE_NAME: u16 = 1;
pub(crate) const NFTA_TABLE_FLAGS: u16 = 2;
pub(crate) const NFTA_TABLE_HANDLE: u16 = 4;
pub(crate) const NFTA_TABLE_OWNER: u16 = 7;

// enum nft_chain_attributes
pub(crate) const NFTA_CHAIN_TABLE: u16 = 1;
pub(crate) const NFTA_CHAIN_NAME: u16 = 3;
pub(crate) const NFTA_CHAIN_HOOK: u16 = 4;
pub(crate) const NFTA_CHAIN_POLICY: u16 = 5;
pub(crate) const NFTA_CHAIN_TYPE: u16 = 7;

// enum nft_rule_attributes
pub(crate) const NFTA_RULE_TABLE: u16 = 1;
pub(crate) const NFTA_RULE_CHAIN: u16 = 2;
pub(crate) const NFTA_RULE_HANDLE: u16 = 3;
pub(crate) const NFTA_RULE_EXPRESSIONS: u16 = 4;
pub(crate) const NFTA_RULE_POSITION: u16 = 6;
pub(crate) const NFTA_RULE_USERDATA: u16 = 7;

// enum nft_set_elem_flags
pub(crate) const NFT_SET_ELEM_INTERVAL_END: u32 = 0x1;

// enum nft_set_flags
pub(crate) const NFT_SET_ANONYMOUS: u32 = 0x1;
pub(crate) const NFT_SET_CONSTANT: u32 = 0x2;
pub(crate) const NFT_SET_INTERVAL: u32 = 0x4;
pub(crate) const NFT_SET_MAP: u32 = 0x8;
pub(crate) const NFT_SET_TIMEOUT: u32 = 0x10;
pub(crate) const NFT_SET_EVAL: u32 = 0x20;
pub(crate) const NFT_SET_CONCAT: u32 = 0x80;

// enum nft_set_attributes
pub(crate) const NFTA_SET_NAME: u16 = 2;
pub(crate) const NFTA_SET_FLAGS: u16 = 3;
pub(crate) const NFTA_SET_KEY_TYPE: u16 = 4;
pub(crate) const NFTA_SET_KEY_LEN: u16 = 5;
pub(crate) const NFTA_SET_DATA_TYPE: u16 = 6;
pub(crate) const NFTA_SET_DATA_LEN: u16 = 7;
pub(crate) const NFTA_SET_DESC: u16 = 9;
pub(crate) const NFTA_SET_ID: u16 = 10;
pub(crate) const NFTA_SET_TIMEOUT: u16 = 11;
pub(crate) const NFTA_SET_USERDATA: u16 = 13;

// enum nft_set_desc_attributes
pub(crate) const NFTA_SET_DESC_SIZE: u16 = 1;
pub(crate) const NFTA_SET_DESC_CONCAT: u16 = 2;

// enum nft_set_field_attributes
pub(crate) const NFTA_SET_FIELD_LEN: u16 = 1;

// enum nft_set_elem_attributes
pub(crate) const NFTA_SET_ELEM_KEY: u16 = 1;
pub(crate) const NFTA_SET_ELEM_DATA: u16 = 2;
pub(crate) const NFTA_SET_ELEM_FLAGS: u16 = 3;
pub(crate) const NFTA_SET_ELEM_USERDATA: u16 = 6;
pub(crate) const NFTA_SET_ELEM_EXPR: u16 = 7;
pub(crate) const NFTA_SET_ELEM_PAD: u16 = 8;
pub(crate) const NFTA_SET_ELEM_KEY_END: u16 = 10;

// enum nft_set_elem_list_attributes
pub(crate) const NFTA_SET_ELEM_LIST_SET: u16 = 2;
pub(crate) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
pub(crate) const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;

// enum nft_data_types
pub(crate) const NFT_DATA_VERDICT: u32 = 0xffff_ff00;

// enum nft_data_attributes
pub(crate) const NFTA_DATA_VALUE: u16 = 1;
pub(crate) const NFTA_DATA_VERDICT: u16 = 2;

// enum nft_verdicts
pub(crate) const NFT_JUMP: i32 = -3;
pub(crate) const NFT_GOTO: i32 = -4;
pub(crate) const NFT_RETURN: i32 = -5;

// enum nft_verdict_attributes
pub(crate) const NFTA_VERDICT_CODE: u16 = 1;
pub(crate) const NFTA_VERDICT_CHAIN: u16 = 2;

// --- linux/netfilter/nf_tables.h: expressions ---

// enum nft_registers
pub(crate) const NFT_REG_VERDICT: u32 = 0;
pub(crate) const NFT_REG_1: u32 = 1;
pub(crate) const NFT_REG_4: u32 = 4;
pub(crate) const NFT_REG32_00: u32 = 8;

// enum nft_expr_attributes
pub(crate) const NFTA_EXPR_NAME: u16 = 1;
pub(crate) const NFTA_EXPR_DATA: u16 = 2;

// enum nft_immediate_attributes
pub(crate) const NFTA_IMMEDIATE_DREG: u16 = 1;
pub(crate) const NFTA_IMMEDIATE_DATA: u16 = 2;

// enum nft_bitwise_attributes
pub(crate) const NFTA_BITWISE_SREG: u16 = 1;
pub(crate) const NFTA_BITWISE_DREG: u16 = 2;
pub(crate) const NFTA_BITWISE_LEN: u16 = 3;
pub(crate) const NFTA_BITWISE_MASK: u16 = 4;
pub(crate) const NFTA_BITWISE_XOR: u16 = 5;

// enum nft_byteorder_ops
pub(crate) const NFT_BYTEORDER_HTON: u32 = 1;

// enum nft_byteorder_attributes
pub(crate) const NFTA_BYTEORDER_SREG: u16 = 1;
pub(crate) const NFTA_BYTEORDER_DREG: u16 = 2;
pub(crate) const NFTA_BYTEORDER_OP: u16 = 3;
pub(crate) const NFTA_BYTEORDER_LEN: u16 = 4;
pub(crate) const NFTA_BYTEORDER_SIZE: u16 = 5;

// enum nft_cmp_ops
pub(crate) const NFT_CMP_EQ: u32 = 0;
pub(crate) const NFT_CMP_NEQ: u32 = 1;
pub(crate) const NFT_CMP_LT: u32 = 2;
pub(crate) const NFT_CMP_LTE: u32 = 3;
pub(crate) const NFT_CMP_GT: u32 = 4;
pub(crate) const NFT_CMP_GTE: u32 = 5;

// enum nft_cmp_attributes
pub(crate) const NFTA_CMP_SREG: u16 = 1;
pub(crate) const NFTA_CMP_OP: u16 = 2;
pub(crate) const NFTA_CMP_DATA: u16 = 3;

// enum nft_lookup_flags
pub(crate) const NFT_LOOKUP_F_INV: u32 = 0x1;

// enum nft_lookup_attributes
pub(crate) const NFTA_LOOKUP_SET: u16 = 1;
pub(crate) const NFTA_LOOKUP_SREG: u16 = 2;
pub(crate) const NFTA_LOOKUP_DREG: u16 = 3;
pub(crate) const NFTA_LOOKUP_SET_ID: u16 = 4;
pub(crate) const NFTA_LOOKUP_FLAGS: u16 = 5;

// enum nft_dynset_ops
pub(crate) const NFT_DYNSET_OP_UPDATE: u32 = 1;
pub(crate) const NFT_DYNSET_OP_DELETE: u32 = 2;

// enum nft_dynset_attributes
pub(crate) const NFTA_DYNSET_SET_NAME: u16 = 1;
pub(crate) const NFTA_DYNSET_OP: u16 = 3;
pub(crate) const NFTA_DYNSET_SREG_KEY: u16 = 4;
pub(crate) const NFTA_DYNSET_SREG_DATA: u16 = 5;
pub(crate) const NFTA_DYNSET_TIMEOUT: u16 = 6;
pub(crate) const NFTA_DYNSET_EXPR: u16 = 7;

// enum nft_payload_bases
pub(crate) const NFT_PAYLOAD_LL_HEADER: u32 = 0;
pub(crate) const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
pub(crate) const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

// enum nft_payload_attributes
pub(crate) const NFTA_PAYLOAD_DREG: u16 = 1;
pub(crate) const NFTA_PAYLOAD_BASE: u16 = 2;
pub(crate) const NFTA_PAYLOAD_OFFSET: u16 = 3;
pub(crate) const NFTA_PAYLOAD_LEN: u16 = 4;
pub(crate) const NFTA_PAYLOAD_SREG: u16 = 5;
pub(crate) const NFTA_PAYLOAD_CSUM_TYPE: u16 = 6;
pub(crate) const NFTA_PAYLOAD_CSUM_OFFSET: u16 = 7;
pub(crate) const NFTA_PAYLOAD_CSUM_FLAGS: u16 = 8;

// enum nft_payload_csum_types
pub(crate) const NFT_PAYLOAD_CSUM_INET: u32 = 1;

// enum nft_payload_csum_flags
pub(crate) const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;

// enum nft_meta_keys
pub(crate) const NFT_META_LEN: u32 = 0;
pub(crate) const NFT_META_PRIORITY: u32 = 2;
pub(crate) const NFT_META_MARK: u32 = 3;
pub(crate) const NFT_META_IIF: u32 = 4;
pub(crate) const NFT_META_IIFNAME: u32 = 6;
pub(crate) const NFT_META_OIFNAME: u32 = 7;
pub(crate) const NFT_META_NFPROTO: u32 = 15;
pub(crate) const NFT_META_L4PROTO: u32 = 16;
pub(crate) const NFT_META_PKTTYPE: u32 = 19;
pub(crate) const NFT_META_SECPATH: u32 = 25;
pub(crate) const NFT_META_IIFKIND: u32 = 26;
pub(crate) const NFT_META_OIFKIND: u32 = 27;

// enum nft_meta_attributes
pub(crate) const NFTA_META_DREG: u16 = 1;
pub(crate) const NFTA_META_KEY: u16 = 2;
pub(crate) const NFTA_META_SREG: u16 = 3;

// enum nft_rt_keys
pub(crate) const NFT_RT_NEXTHOP4: u32 = 1;
pub(crate) const NFT_RT_NEXTHOP6: u32 = 2;
pub(crate) const NFT_RT_XFRM: u32 = 4;

// enum nft_rt_attributes
pub(crate) const NFTA_RT_DREG: u16 = 1;
pub(crate) const NFTA_RT_KEY: u16 = 2;

// enum nft_ct_keys
pub(crate) const NFT_CT_STATE: u32 = 0;
pub(crate) const NFT_CT_DIRECTION: u32 = 1;
pub(crate) const NFT_CT_STATUS: u32 = 2;
pub(crate) const NFT_CT_PROTOCOL: u32 = 10;
pub(crate) const NFT_CT_PROTO_SRC: u32 = 11;
pub(crate) const NFT_CT_PROTO_DST: u32 = 12;
pub(crate) const NFT_CT_LABELS: u32 = 13;
pub(crate) const NFT_CT_ZONE: u32 = 17;
pub(crate) const NFT_CT_SRC_IP: u32 = 19;
pub(crate) const NFT_CT_DST_IP: u32 = 20;
pub(crate) const NFT_CT_SRC_IP6: u32 = 21;
pub(crate) const NFT_CT_DST_IP6: u32 = 22;

// enum nft_ct_attributes
pub(crate) const NFTA_CT_DREG: u16 = 1;
pub(crate) const NFTA_CT_KEY: u16 = 2;
pub(crate) const NFTA_CT_DIRECTION: u16 = 3;
pub(crate) const NFTA_CT_SREG: u16 = 4;

// enum nft_limit_type
pub(crate) const NFT_LIMIT_PKTS: u32 = 0;

// enum nft_limit_attributes
pub(crate) const NFTA_LIMIT_RATE: u16 = 1;
pub(crate) const NFTA_LIMIT_UNIT: u16 = 2;
pub(crate) const NFTA_LIMIT_BURST: u16 = 3;
pub(crate) const NFTA_LIMIT_TYPE: u16 = 4;
pub(crate) const NFTA_LIMIT_FLAGS: u16 = 5;

// enum nft_counter_attributes
pub(crate) const NFTA_COUNTER_BYTES: u16 = 1;
pub(crate) const NFTA_COUNTER_PACKETS: u16 = 2;

// enum nft_log_attributes
pub(crate) const NFTA_LOG_GROUP: u16 = 1;
pub(crate) const NFTA_LOG_PREFIX: u16 = 2;

// enum nft_nat_types
pub(crate) const NFT_NAT_SNAT: u32 = 0;
pub(crate) const NFT_NAT_DNAT: u32 = 1;

// enum nft_nat_attributes
pub(crate) const NFTA_NAT_TYPE: u16 = 1;
pub(crate) const NFTA_NAT_FAMILY: u16 = 2;
pub(crate) const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
pub(crate) const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
pub(crate) const NFTA_NAT_REG_PROTO_MAX: u16 = 6;
pub(crate) const NFTA_NAT_FLAGS: u16 = 7;

// enum nft_masq_attributes
pub(crate) const NFTA_MASQ_FLAGS: u16 = 1;
pub(crate) const NFTA_MASQ_REG_PROTO_MIN: u16 = 2;
pub(crate) const NFTA_MASQ_REG_PROTO_MAX: u16 = 3;

// enum nft_fib_result
pub(crate) const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;

// enum nft_fib_flags
pub(crate) const NFTA_FIB_F_SADDR: u32 = 0x1;
pub(crate) const NFTA_FIB_F_DADDR: u32 = 0x2;

// enum nft_fib_attributes
pub(crate) const NFTA_FIB_DREG: u16 = 1;
pub(crate) const NFTA_FIB_RESULT: u16 = 2;
pub(crate) const NFTA_FIB_FLAGS: u16 = 3;

// enum nft_ng_types
pub(crate) const NFT_NG_RANDOM: u32 = 1;

// enum nft_ng_attributes
pub(crate) const NFTA_NG_DREG: u16 = 1;
pub(crate) const NFTA_NG_MODULUS: u16 = 2;
pub(crate) const NFTA_NG_TYPE: u16 = 3;
pub(crate) const NFTA_NG_OFFSET: u16 = 4;

// enum nft_reject_types, enum nft_reject_inet_code
pub(crate) const NFT_REJECT_TCP_RST: u32 = 1;
pub(crate) const NFT_REJECT_ICMPX_UNREACH: u32 = 2;
pub(crate) const NFT_REJECT_ICMPX_PORT_UNREACH: u8 = 1;

// enum nft_reject_attributes
pub(crate) const NFTA_REJECT_TYPE: u16 = 1;
pub(crate) const NFTA_REJECT_ICMP_CODE: u16 = 2;

// --- linux/netfilter/nf_tables_compat.h and linux/netfilter/xt_comment.h ---

// enum nft_target_attributes
pub(crate) const NFTA_TARGET_NAME: u16 = 1;
pub(crate) const NFTA_TARGET_REV: u16 = 2;
pub(crate) const NFTA_TARGET_INFO: u16 = 3;

// enum nft_match_attributes
pub(crate) const NFTA_MATCH_NAME: u16 = 1;
pub(crate) const NFTA_MATCH_REV: u16 = 2;
pub(crate) const NFTA_MATCH_INFO: u16 = 3;

// Size of the text in an iptables `comment` match
pub(crate) const XT_MAX_COMMENT_LEN: usize = 256;

// --- linux/netfilter/nf_conntrack_common.h and linux/netfilter/nf_conntrack_tuple_common.h ---

// enum ip_conntrack_info
pub(crate) const IP_CT_ESTABLISHED: u32 = 0;
pub(crate) const IP_CT_RELATED: u32 = 1;
pub(crate) const IP_CT_NEW: u32 = 2;
pub(crate) const IP_CT_IS_REPLY: u32 = 3;

// Bits of `ct state`; `ct_state_bit` computes the others
pub(crate) const NF_CT_STATE_INVALID_BIT: u32 = 0x1;
pub(crate) const NF_CT_STATE_UNTRACKED_BIT: u32 = 0x40;

// enum ip_conntrack_status
pub(crate) const IPS_SRC_NAT: u32 = 0x10;
pub(crate) const IPS_DST_NAT: u32 = 0x20;

// enum ip_conntrack_dir
pub(crate) const IP_CT_DIR_ORIGINAL: u8 = 0;
pub(crate) const IP_CT_DIR_REPLY: u8 = 1;

// --- linux/netfilter/nf_nat.h ---

// NAT range flags
pub(crate) const NF_NAT_RANGE_PROTO_SPECIFIED: u32 = 0x2;
pub(crate) const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 0x10;

// --- linux/netfilter/nfnetlink_log.h ---

// enum nfulnl_msg_types
pub(crate) const NFULNL_MSG_PACKET: u8 = 0;
pub(crate) const NFULNL_MSG_CONFIG: u8 = 1;

// enum nfulnl_attr_type
pub(crate) const NFULA_PAYLOAD: u16 = 9;
pub(crate) const NFULA_PREFIX: u16 = 10;

// enum nfulnl_msg_config_cmds
pub(crate) const NFULNL_CFG_CMD_BIND: u8 = 1;

// enum nfulnl_attr_config
pub(crate) const NFULA_CFG_CMD: u16 = 1;
pub(crate) const NFULA_CFG_MODE: u16 = 2;
pub(crate) const NFULA_CFG_TIMEOUT: u16 = 4;
pub(crate) const NFULA_CFG_QTHRESH: u16 = 5;

// Copy modes
pub(crate) const NFULNL_COPY_PACKET: u8 = 2;

// --- Values that rules match ---

// IP protocols (netinet/in.h)
pub(crate) const IPPROTO_ICMP: u8 = 1;
pub(crate) const IPPROTO_TCP: u8 = 6;
pub(crate) const IPPROTO_UDP: u8 = 17;
pub(crate) const IPPROTO_ICMPV6: u8 = 58;
pub(crate) const IPPROTO_SCTP: u8 = 132;

// ICMPv6 message types (linux/icmpv6.h, netinet/icmp6.h)

// Packet types (linux/if_packet.h)

// Address types (linux/rtnetlink.h)
pub(crate) const RTN_LOCAL: u32 = 2;

// --- Values that the kernel only stores, and that `nft` needs to list a ruleset ---

// enum datatypes (nftables, include/datatype.h)
pub(crate) const TYPE_INTEGER: u32 = 4;
pub(crate) const TYPE_IPADDR: u32 = 7;
pub(crate) const TYPE_IP6ADDR: u32 = 8;
pub(crate) const TYPE_ETHERADDR: u32 = 9;
pub(crate) const TYPE_INET_PROTOCOL: u32 = 12;
pub(crate) const TYPE_INET_SERVICE: u32 = 13;
pub(crate) const TYPE_MARK: u32 = 19;
pub(crate) const TYPE_CLASSID: u32 = 23;
pub(crate) const TYPE_IFNAME: u32 = 41;

// Bits per field in the type of a concatenation
pub(crate) const TYPE_BITS: u32 = 6;

// enum byteorder (nftables, include/datatype.h)
pub(crate) const BYTEORDER_HOST_ENDIAN: u32 = 1;

// Types of user data (libnftnl/udata.h)
pub(crate) const NFTNL_UDATA_SET_KEYBYTEORDER: u8 = 0;
pub(crate) const NFTNL_UDATA_SET_DATABYTEORDER: u8 = 1;
pub(crate) const NFTNL_UDATA_RULE_COMMENT: u8 = 0;

// The expression `queue`. `NFT_QUEUE_FLAG_BYPASS` and xtables' `NFQ_FLAG_BYPASS` have the same value.
pub(crate) const NFTA_QUEUE_NUM: u16 = 1;
pub(crate) const NFTA_QUEUE_FLAGS: u16 = 3;
pub(crate) const QUEUE_BYPASS: u16 = 1;

pub(crate) const NFT_LIMIT_F_INV: u32 = 1;
pub(crate) const IPS_CONFIRMED: u32 = 1 << 3;

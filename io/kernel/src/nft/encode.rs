//! Encodes the tables, sets, chains and rules of [`tartan_dataplane::nftables`] as netlink messages.
//!
//! A rule is a list of expressions that pass values through registers: one expression loads a packet field, and the
//! next compares it or looks it up in a set. "The first register" means `NFT_REG32_00`.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use tartan_dataplane::nftables::{
    BaseKind, Chain, CtDirection, CtState, Data, Field, Hook, KeyType, Rule, Set, Statement, Table,
    TableFamily, TableId, Verdict,
};
use tartan_model::Family;

use super::elements::RawElement;
use super::fields::{FieldSource, hop_limit_offset, source_of};
use super::set_types;
use super::socket::Batch;
use super::uapi::*;
use crate::wire::{Attributes, octets};

/// How long an element of a counter set is kept after the last packet that matched it: one day.
const COUNTER_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;
/// How long the measured rate of a key is kept after its last packet.
const RATE_TIMEOUT_SECONDS: u32 = 60;

/// The name of a set that belongs to one rule. The kernel replaces `%d` with a number.
pub(super) const ANONYMOUS_SET: &str = "__set%d";

impl Batch {
    /// Creates a table, or changes the flags of an existing one.
    pub fn add_table(&mut self, family: TableFamily, name: &str, flags: u32) {
        self.push(NFT_MSG_NEWTABLE, family, NLM_F_CREATE, in_table(name).number(NFTA_TABLE_FLAGS, flags));
    }

    /// Deletes a table and everything in it. The table must exist.
    pub fn delete_table(&mut self, family: TableFamily, name: &str) {
        self.push(NFT_MSG_DELTABLE, family, 0, in_table(name));
    }

    /// Creates a table's sets, chains and rules, replacing any existing rules.
    pub fn fill_table(&mut self, Table { id, sets, chains }: &Table) {
        self.clear_table(*id);
        sets.iter().for_each(|set| self.add_set(*id, set));
        for chain in chains {
            self.push(NFT_MSG_NEWCHAIN, id.family, NLM_F_CREATE, encode_chain(*id, chain));
            self.add_rules(*id, chain);
        }
    }

    /// Deletes all rules in a table.
    pub(super) fn clear_table(&mut self, table: TableId) {
        self.push(NFT_MSG_DELRULE, table.family, 0, in_table(table.name));
    }

    pub(super) fn add_set(&mut self, table: TableId, set: &Set) {
        self.push(NFT_MSG_NEWSET, table.family, NLM_F_CREATE, encode_set(table, set));
    }

    pub(super) fn empty_set(&mut self, table: TableId, set: &Set) {
        self.push(
            NFT_MSG_DELSETELEM,
            table.family,
            0,
            in_table(table.name).text(NFTA_SET_ELEM_LIST_SET, &set.name),
        );
    }

    pub(super) fn delete_set(&mut self, table: TableId, set: &Set) {
        self.push(NFT_MSG_DELSET, table.family, 0, in_table(table.name).text(NFTA_SET_NAME, &set.name));
    }

    /// Creates or rewrites chains. All chains are created before any rule, so that they can jump to each other.
    pub(super) fn put_chains(&mut self, table: TableId, chains: &[Chain]) {
        chains.iter().for_each(|chain| self.empty_chain(table, chain));
        chains.iter().for_each(|chain| self.add_rules(table, chain));
    }

    /// Creates a chain if it does not exist, and deletes all its rules.
    pub(super) fn empty_chain(&mut self, table: TableId, chain: &Chain) {
        self.push(NFT_MSG_NEWCHAIN, table.family, NLM_F_CREATE, encode_chain(table, chain));
        self.push(NFT_MSG_DELRULE, table.family, 0, in_table(table.name).text(NFTA_RULE_CHAIN, &chain.name));
    }

    /// Deletes a chain and its rules. No other rule may jump to it.
    pub(super) fn delete_chain(&mut self, table: TableId, chain: &str) {
        self.push(NFT_MSG_DELCHAIN, table.family, 0, in_table(table.name).text(NFTA_CHAIN_NAME, chain));
    }

    fn add_rules(&mut self, table: TableId, chain: &Chain) {
        for rule in &chain.rules {
            // Named sets have the ID 1, and no other message has this position.
            let set_id = u32::try_from(self.len() + 2).unwrap_or(u32::MAX);
            for statement in rule {
                if let Statement::ProtocolIn(protocols) | Statement::ProtocolNotIn(protocols) = statement {
                    self.add_protocol_set(table, set_id, protocols);
                }
            }
            let attributes =
                encode_rule(in_table(table.name).text(NFTA_RULE_CHAIN, &chain.name), rule, set_id);
            self.push(NFT_MSG_NEWRULE, table.family, NLM_F_CREATE | NLM_F_APPEND, attributes);
        }
    }

    /// Creates the anonymous set of the next rule. The kernel deletes it with that rule.
    fn add_protocol_set(&mut self, table: TableId, id: u32, protocols: &[u8]) {
        let size = Attributes::default().number(NFTA_SET_DESC_SIZE, protocols.len() as u32);
        let set = in_table(table.name)
            .text(NFTA_SET_NAME, ANONYMOUS_SET)
            .number(NFTA_SET_FLAGS, NFT_SET_ANONYMOUS | NFT_SET_CONSTANT)
            .number(NFTA_SET_KEY_TYPE, TYPE_INET_PROTOCOL)
            .number(NFTA_SET_KEY_LEN, 1)
            .nested(NFTA_SET_DESC, size)
            .number(NFTA_SET_ID, id);
        self.push(NFT_MSG_NEWSET, table.family, NLM_F_CREATE, set);
        let mut list = Attributes::default();
        for protocol in protocols {
            list = list
                .nested(NFTA_LIST_ELEM, RawElement::new(ANONYMOUS_SET, vec![*protocol], None).encode(true));
        }
        let elements = in_table(table.name)
            .text(NFTA_SET_ELEM_LIST_SET, ANONYMOUS_SET)
            .number(NFTA_SET_ELEM_LIST_SET_ID, id)
            .nested(NFTA_SET_ELEM_LIST_ELEMENTS, list);
        self.push(NFT_MSG_NEWSETELEM, table.family, NLM_F_CREATE, elements);
    }
}

/// Returns the attribute that names a table. It is attribute 1 in every type of message.
pub(super) fn in_table(name: &str) -> Attributes {
    Attributes::default().text(NFTA_TABLE_NAME, name)
}

pub(super) fn encode_set(table: TableId, set: &Set) -> Attributes {
    let is_concat = set.is_interval && set.key.len() > 1;
    let flags = match set.data {
        Data::None => 0,
        Data::Counter | Data::Dynamic => NFT_SET_TIMEOUT | NFT_SET_EVAL,
        Data::Verdict | Data::Values(_) => NFT_SET_MAP,
        Data::Learned(_) => NFT_SET_MAP | NFT_SET_TIMEOUT | NFT_SET_EVAL,
    };
    let flags = flags
        | if set.is_interval { NFT_SET_INTERVAL } else { 0 }
        | if is_concat { NFT_SET_CONCAT } else { 0 };
    let (kind, length) = type_of(set.key);
    let mut all = in_table(table.name)
        .text(NFTA_SET_NAME, &set.name)
        .number(NFTA_SET_FLAGS, flags)
        .number(NFTA_SET_KEY_TYPE, kind)
        .number(NFTA_SET_KEY_LEN, length);
    // These are the hints from which the kernel chooses the set's implementation.
    let mut hints = set
        .size
        .into_iter()
        .fold(Attributes::default(), |hints, size| hints.number(NFTA_SET_DESC_SIZE, size));
    if is_concat {
        hints = hints.nested(NFTA_SET_DESC_CONCAT, field_lengths(set.key));
    }
    all = match set.data {
        Data::Verdict => all.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT),
        Data::Values(value) | Data::Learned(value) => {
            all.number(NFTA_SET_DATA_TYPE, type_of(value).0).number(NFTA_SET_DATA_LEN, type_of(value).1)
        }
        Data::None | Data::Counter | Data::Dynamic => all,
    };
    if hints.len() > 0 {
        all = all.nested(NFTA_SET_DESC, hints);
    }
    if set.data == Data::Counter {
        all = all.bytes(NFTA_SET_TIMEOUT, &COUNTER_TIMEOUT_MS.to_be_bytes());
    }
    let user_data = set_types::user_data(table.family, set);
    if !user_data.is_empty() {
        all = all.bytes(NFTA_SET_USERDATA, &user_data);
    }
    // The kernel requires an ID. Rules refer to sets by name, so every set can use the same one.
    all.number(NFTA_SET_ID, 1)
}

/// Returns the `nft` data type and the length in bytes of a key or value. In a concatenation, each field is padded to
/// whole 4-byte registers.
fn type_of(parts: &[KeyType]) -> (u32, u32) {
    let kind = parts.iter().fold(0, |kind, part| kind << TYPE_BITS | nft_type(*part));
    let bytes = match parts {
        [part] => length(*part),
        _ => parts.iter().map(|part| length(*part).next_multiple_of(4)).sum(),
    };
    (kind, u32::try_from(bytes).unwrap_or(0))
}

/// Encodes the length of each field of a concatenated key, for `NFTA_SET_DESC_CONCAT`.
fn field_lengths(key: &[KeyType]) -> Attributes {
    key.iter().fold(Attributes::default(), |list, part| {
        let length = u32::try_from(length(*part)).unwrap_or(0);
        list.nested(NFTA_LIST_ELEM, Attributes::default().number(NFTA_SET_FIELD_LEN, length))
    })
}

/// Returns the `nft` data type of a key field. Only `nft` uses it, to format the set's elements.
const fn nft_type(part: KeyType) -> u32 {
    match part {
        // nft 1.0.6 cannot list a set that has the type of labels.
        KeyType::Vni | KeyType::Labels => TYPE_INTEGER,
        KeyType::Address(Family::Ipv4) | KeyType::Prefix(Family::Ipv4) => TYPE_IPADDR,
        KeyType::Address(Family::Ipv6) | KeyType::Prefix(Family::Ipv6) => TYPE_IP6ADDR,
        KeyType::Mark => TYPE_MARK,
        KeyType::Priority => TYPE_CLASSID,
        KeyType::Mac => TYPE_ETHERADDR,
        KeyType::Protocol => TYPE_INET_PROTOCOL,
        KeyType::Port => TYPE_INET_SERVICE,
        KeyType::IfName => TYPE_IFNAME,
    }
}

/// Returns the length of a key field in bytes.
pub(super) const fn length(part: KeyType) -> usize {
    match part {
        KeyType::IfName | KeyType::Labels => 16,
        KeyType::Address(family) | KeyType::Prefix(family) => family.bits() as usize / 8,
        KeyType::Mark | KeyType::Priority => 4,
        KeyType::Mac => 6,
        KeyType::Protocol => 1,
        KeyType::Port => 2,
        KeyType::Vni => 3,
    }
}

pub(super) fn encode_chain(table: TableId, chain: &Chain) -> Attributes {
    let attributes = in_table(table.name).text(NFTA_CHAIN_NAME, &chain.name);
    let Some(base) = chain.base else { return attributes };
    let number = match (table.family, base.hook) {
        (TableFamily::Arp, _) => NF_ARP_IN,
        (_, Hook::Prerouting) => NF_INET_PRE_ROUTING,
        (_, Hook::Input) => NF_INET_LOCAL_IN,
        (_, Hook::Forward) => NF_INET_FORWARD,
        (_, Hook::Output) => NF_INET_LOCAL_OUT,
        (_, Hook::Postrouting) => NF_INET_POST_ROUTING,
    };
    let hook = Attributes::default()
        .number(NFTA_HOOK_HOOKNUM, number)
        .number(NFTA_HOOK_PRIORITY, base.priority as u32);
    let kind = match base.kind {
        BaseKind::Filter => "filter",
        BaseKind::Nat => "nat",
        BaseKind::Route => "route",
    };
    attributes
        .nested(NFTA_CHAIN_HOOK, hook)
        .number(NFTA_CHAIN_POLICY, NF_ACCEPT.cast_unsigned())
        .text(NFTA_CHAIN_TYPE, kind)
}

/// Appends a rule's expressions and comment to `attributes`, which name its table and chain. `set_id` identifies its
/// anonymous set, if it has one.
pub(super) fn encode_rule(attributes: Attributes, rule: &Rule, set_id: u32) -> Attributes {
    let list = rule
        .iter()
        .flat_map(|statement| expressions(statement, set_id))
        .fold(Attributes::default(), |all, one| all.nested(NFTA_LIST_ELEM, one));
    rule.iter().fold(attributes.nested(NFTA_RULE_EXPRESSIONS, list), |all, statement| match statement {
        Statement::Comment(text) if !text.is_empty() => all.bytes(NFTA_RULE_USERDATA, &encode_comment(text)),
        _ => all,
    })
}

/// Encodes a comment as `nft` does: a type byte, a length byte and NUL-terminated text. Rules and set elements use the
/// same type (`NFTNL_UDATA_RULE_COMMENT`, `NFTNL_UDATA_SET_ELEM_COMMENT`).
pub(super) fn encode_comment(comment: &str) -> Vec<u8> {
    // The length must fit in one byte. The comments of rows are always shorter than this.
    let text = comment.as_bytes().get(..250).unwrap_or(comment.as_bytes());
    [&[NFTNL_UDATA_RULE_COMMENT, u8::try_from(text.len() + 1).unwrap_or(u8::MAX)], text, &[0]].concat()
}

pub(super) fn expressions(statement: &Statement, set_id: u32) -> Vec<Attributes> {
    let in_protocols = |flags| {
        lookup_fields(ANONYMOUS_SET, &[Field::Protocol], |lookup| {
            lookup.number(NFTA_LOOKUP_SET_ID, set_id).number(NFTA_LOOKUP_FLAGS, flags)
        })
    };
    let has_any = |load, bits| vec![load, bitwise(bits, 0), compare(NFT_CMP_NEQ, &[0; 4])];
    match statement {
        Statement::Is(field, value) => vec![load(*field, 0), compare(NFT_CMP_EQ, value)],
        Statement::Not(field, value) => vec![load(*field, 0), compare(NFT_CMP_NEQ, value)],
        Statement::Between(field, first, last) => {
            vec![load(*field, 0), compare(NFT_CMP_GTE, &[*first]), compare(NFT_CMP_LTE, &[*last])]
        }
        Statement::HasAck => {
            let flags = load(Field::Raw { offset: 13, length: 1 }, 0);
            vec![flags, bitwise_at(0, [0x10], [0]), compare(NFT_CMP_NEQ, &[0])]
        }
        Statement::Limit(rate) => vec![limit(*rate, 0)],
        Statement::OverRate(set, key, rate) => dynamic(set, key, NFT_DYNSET_OP_UPDATE, |update| {
            with_timeout(update, RATE_TIMEOUT_SECONDS).nested(NFTA_DYNSET_EXPR, limit(*rate, NFT_LIMIT_F_INV))
        }),
        Statement::Update(set, key, seconds) => dynamic(set, key, NFT_DYNSET_OP_UPDATE, |update| {
            seconds.iter().copied().fold(update, with_timeout)
        }),
        Statement::Delete(set, key) => dynamic(set, key, NFT_DYNSET_OP_DELETE, |delete| delete),
        Statement::Queue(number) => {
            let queue = Attributes::default().bytes(NFTA_QUEUE_NUM, &number.to_be_bytes());
            vec![expression("queue", queue.bytes(NFTA_QUEUE_FLAGS, &QUEUE_BYPASS.to_be_bytes()))]
        }
        Statement::XtablesQueue(number) => {
            // `struct xt_NFQ_info_v3`: the first queue, the number of queues, flags and padding.
            let info = [*number, 1, QUEUE_BYPASS, 0].map(u16::to_ne_bytes).concat();
            let target = Attributes::default().text(NFTA_TARGET_NAME, "NFQUEUE").number(NFTA_TARGET_REV, 3);
            vec![expression("target", target.bytes(NFTA_TARGET_INFO, &info))]
        }
        Statement::IsConfirmed => has_any(load_ct(NFT_CT_STATUS, None, 0), IPS_CONFIRMED),
        Statement::Log(group, prefix) => {
            let data = Attributes::default().bytes(NFTA_LOG_GROUP, &group.to_be_bytes());
            vec![expression("log", data.text(NFTA_LOG_PREFIX, prefix))]
        }
        Statement::Counter => vec![counter()],
        Statement::InState(states) => has_any(
            load_ct(NFT_CT_STATE, None, 0),
            states.iter().fold(0, |bits, state| bits | state_bit(*state)),
        ),
        Statement::InDirection(direction) => {
            vec![load_ct(NFT_CT_DIRECTION, None, 0), compare(NFT_CMP_EQ, &[ct_direction(*direction)])]
        }
        Statement::IsDnat => has_any(load_ct(NFT_CT_STATUS, None, 0), IPS_DST_NAT),
        Statement::IsNotSnat => {
            vec![load_ct(NFT_CT_STATUS, None, 0), bitwise(IPS_SRC_NAT, 0), compare(NFT_CMP_EQ, &[0; 4])]
        }
        Statement::ProtocolIn(_) => in_protocols(0),
        Statement::ProtocolNotIn(_) => in_protocols(NFT_LOOKUP_F_INV),
        Statement::Label(labels) => set_ct(NFT_CT_LABELS, &labels.to_ne_bytes()),
        Statement::KeepTracked => set_ct(NFT_CT_ZONE, &[0; 2]),
        Statement::Dispatch(map, fields) => lookup_fields(map, fields, |lookup| {
            lookup.number(NFTA_LOOKUP_DREG, NFT_REG_VERDICT).number(NFTA_LOOKUP_FLAGS, 0)
        }),
        Statement::LongerThan(length) => compare_number(packet_length(), NFT_CMP_GT, *length),
        Statement::Percent(percent) => {
            compare_number(load(Field::Random { first: 0, count: 100 }, 0), NFT_CMP_LT, u32::from(*percent))
        }
        Statement::In(set, fields) => {
            lookup_fields(set, fields, |lookup| lookup.number(NFTA_LOOKUP_FLAGS, 0))
        }
        Statement::NotIn(set, fields) => {
            lookup_fields(set, fields, |lookup| lookup.number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV))
        }
        Statement::Count(set, field) => vec![load(*field, 0), count(set)],
        Statement::Marked(bits) => has_any(packet_mark(NFTA_META_DREG), *bits),
        Statement::Unmarked(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(*bits, 0), compare(NFT_CMP_EQ, &[0; 4])]
        }
        Statement::SetPriority(map, fields) => [map_value(map, fields, 0), vec![set_priority()]].concat(),
        Statement::SetPriorityTo(value) => {
            vec![immediate(NFT_REG32_00, &value.to_ne_bytes()), set_priority()]
        }
        Statement::Mark(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(!*bits, *bits), packet_mark(NFTA_META_SREG)]
        }
        Statement::Unmark(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(!*bits, 0), packet_mark(NFTA_META_SREG)]
        }
        Statement::Notrack => vec![Attributes::default().text(NFTA_EXPR_NAME, "notrack")],
        Statement::Masquerade(ports) => masquerade(*ports),
        Statement::MasqueradeKeepingPort => vec![expression("masq", Attributes::default())],
        Statement::ToThisHost => {
            vec![address_type(NFTA_FIB_F_DADDR), compare(NFT_CMP_EQ, &RTN_LOCAL.to_ne_bytes())]
        }
        Statement::ToOtherHost => {
            vec![address_type(NFTA_FIB_F_DADDR), compare(NFT_CMP_NEQ, &RTN_LOCAL.to_ne_bytes())]
        }
        Statement::RedirectToHost => vec![expression("redir", Attributes::default())],
        Statement::Learn { map, key, value, seconds } => learn(map, key, value, *seconds),
        Statement::Reset => {
            vec![expression("reject", Attributes::default().number(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST))]
        }
        Statement::Reject => {
            let kind = Attributes::default().number(NFTA_REJECT_TYPE, NFT_REJECT_ICMPX_UNREACH);
            vec![expression("reject", kind.bytes(NFTA_REJECT_ICMP_CODE, &[NFT_REJECT_ICMPX_PORT_UNREACH]))]
        }
        Statement::FromOtherHost => {
            vec![address_type(NFTA_FIB_F_SADDR), compare(NFT_CMP_NEQ, &RTN_LOCAL.to_ne_bytes())]
        }
        Statement::Redirect(family, map, fields) => [map_value(map, fields, 0), vec![dnat(*family)]].concat(),
        Statement::RedirectByTwoMaps { family, addresses, ports, key } => {
            let port = map_value(ports, key, port_register(*family));
            [map_value(addresses, key, 0), port, vec![dnat(*family)]].concat()
        }
        Statement::RedirectTo(address) => {
            vec![
                immediate(NFT_REG32_00, &octets(*address)),
                expression("nat", nat_to_register(NFT_NAT_DNAT, Family::of(*address))),
            ]
        }
        Statement::SetPort(field, port) => set_port(*field, *port),
        Statement::SetHopLimit(family, hops) => set_hop_limit(*family, *hops),
        Statement::MasqueradeAs(family, map, fields, ports) => random_snat(*family, map, fields, *ports),
        Statement::TranslateSource(family, map, fields) => snat(*family, map, fields),
        Statement::Verdict(it) => vec![verdict(it)],
        Statement::Comment(_) => Vec::new(),
    }
}

pub(super) fn expression(name: &str, data: Attributes) -> Attributes {
    Attributes::default().text(NFTA_EXPR_NAME, name).nested(NFTA_EXPR_DATA, data)
}

fn compare(op: u32, value: &[u8]) -> Attributes {
    let value = Attributes::default().bytes(NFTA_DATA_VALUE, value);
    expression(
        "cmp",
        Attributes::default()
            .number(NFTA_CMP_SREG, NFT_REG32_00)
            .number(NFTA_CMP_OP, op)
            .nested(NFTA_CMP_DATA, value),
    )
}

/// Loads the packet mark into the first register (`NFTA_META_DREG`), or sets the mark from it (`NFTA_META_SREG`).
fn packet_mark(register_attribute: u16) -> Attributes {
    expression(
        "meta",
        Attributes::default().number(register_attribute, NFT_REG32_00).number(NFTA_META_KEY, NFT_META_MARK),
    )
}

/// Sets the packet's priority from the first register.
fn set_priority() -> Attributes {
    expression(
        "meta",
        Attributes::default().number(NFTA_META_SREG, NFT_REG32_00).number(NFTA_META_KEY, NFT_META_PRIORITY),
    )
}

fn set_ct(key: u32, value: &[u8]) -> Vec<Attributes> {
    let data = Attributes::default().number(NFTA_CT_KEY, key).number(NFTA_CT_SREG, NFT_REG32_00);
    vec![immediate(NFT_REG32_00, value), expression("ct", data)]
}

fn load_ct(key: u32, direction: Option<CtDirection>, register: u32) -> Attributes {
    let data = Attributes::default().number(NFTA_CT_DREG, NFT_REG32_00 + register).number(NFTA_CT_KEY, key);
    expression(
        "ct",
        direction.into_iter().fold(data, |data, it| data.bytes(NFTA_CT_DIRECTION, &[ct_direction(it)])),
    )
}

const fn ct_direction(direction: CtDirection) -> u8 {
    match direction {
        CtDirection::Original => IP_CT_DIR_ORIGINAL,
        CtDirection::Reply => IP_CT_DIR_REPLY,
    }
}

const fn state_bit(state: CtState) -> u32 {
    match state {
        CtState::Invalid => NF_CT_STATE_INVALID_BIT,
        CtState::Established => ct_state_bit(IP_CT_ESTABLISHED),
        CtState::Related => ct_state_bit(IP_CT_RELATED),
        CtState::New => ct_state_bit(IP_CT_NEW),
        CtState::Untracked => NF_CT_STATE_UNTRACKED_BIT,
    }
}

fn limit(per_second: u32, flags: u32) -> Attributes {
    let data = Attributes::default()
        .bytes(NFTA_LIMIT_RATE, &u64::from(per_second).to_be_bytes())
        .bytes(NFTA_LIMIT_UNIT, &1u64.to_be_bytes())
        .number(NFTA_LIMIT_BURST, per_second)
        .number(NFTA_LIMIT_TYPE, NFT_LIMIT_PKTS);
    expression("limit", data.number(NFTA_LIMIT_FLAGS, flags))
}

/// Replaces the first register with `(register & mask) ^ xor`. Marks and conntrack states are in host byte order.
fn bitwise(mask: u32, xor: u32) -> Attributes {
    bitwise_at(0, mask.to_ne_bytes(), xor.to_ne_bytes())
}

/// Replaces the first `N` bytes of the register `NFT_REG32_00 + register` with `(bytes & mask) ^ xor`.
fn bitwise_at<const N: usize>(register: u32, mask: [u8; N], xor: [u8; N]) -> Attributes {
    let value = |bytes: [u8; N]| Attributes::default().bytes(NFTA_DATA_VALUE, &bytes);
    let data = Attributes::default()
        .number(NFTA_BITWISE_SREG, NFT_REG32_00 + register)
        .number(NFTA_BITWISE_DREG, NFT_REG32_00 + register)
        .number(NFTA_BITWISE_LEN, N as u32);
    expression("bitwise", data.nested(NFTA_BITWISE_MASK, value(mask)).nested(NFTA_BITWISE_XOR, value(xor)))
}

/// Compares a host-order number with `value`. The number is converted to network byte order first, because the kernel
/// compares byte by byte (net/netfilter/nft_cmp.c).
fn compare_number(number: Attributes, op: u32, value: u32) -> Vec<Attributes> {
    vec![number, to_network_order(0), compare(op, &value.to_be_bytes())]
}

/// Converts the number in the register `NFT_REG32_00 + register` to network byte order.
fn to_network_order(register: u32) -> Attributes {
    let order = Attributes::default()
        .number(NFTA_BYTEORDER_SREG, NFT_REG32_00 + register)
        .number(NFTA_BYTEORDER_DREG, NFT_REG32_00 + register)
        .number(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON)
        .number(NFTA_BYTEORDER_LEN, 4)
        .number(NFTA_BYTEORDER_SIZE, 4);
    expression("byteorder", order)
}

fn packet_length() -> Attributes {
    expression(
        "meta",
        Attributes::default().number(NFTA_META_DREG, NFT_REG32_00).number(NFTA_META_KEY, NFT_META_LEN),
    )
}

/// Loads the fields into consecutive registers and looks up their concatenation in a set. `configure` adds flags or a
/// destination register to the lookup.
fn lookup_fields(
    set: &str,
    fields: &[Field],
    configure: impl Fn(Attributes) -> Attributes,
) -> Vec<Attributes> {
    let (mut all, _) = load_fields(fields, 0);
    let lookup = Attributes::default().text(NFTA_LOOKUP_SET, set).number(NFTA_LOOKUP_SREG, NFT_REG32_00);
    all.push(expression("lookup", configure(lookup)));
    all
}

/// Loads the fields into consecutive registers, starting at this one. Also returns the first register that is still free.
fn load_fields(fields: &[Field], mut register: u32) -> (Vec<Attributes>, u32) {
    let mut all = Vec::new();
    for field in fields {
        all.push(load(*field, register));
        all.extend(match *field {
            // `nft` cannot print an immediate value in a key, so the constant overwrites a copy of the mark.
            Field::Constant(value) => Some(bitwise_at(register, [0; 4], value.to_ne_bytes())),
            Field::Ipv6Protocol(protocol) => Some(bitwise_at(register, [0], [protocol])),
            Field::OrderedPriority => Some(to_network_order(register)),
            _ => None,
        });
        register += source_of(*field).length().div_ceil(4);
    }
    (all, register)
}

/// Loads a key, and applies an operation to it in a dynamic set. `configure` adds further attributes.
fn dynamic(
    set: &str,
    key: &[Field],
    operation: u32,
    configure: impl Fn(Attributes) -> Attributes,
) -> Vec<Attributes> {
    let data = Attributes::default()
        .text(NFTA_DYNSET_SET_NAME, set)
        .number(NFTA_DYNSET_OP, operation)
        .number(NFTA_DYNSET_SREG_KEY, NFT_REG32_00);
    [load_fields(key, 0).0, vec![expression("dynset", configure(data))]].concat()
}

fn with_timeout(update: Attributes, seconds: u32) -> Attributes {
    update.bytes(NFTA_DYNSET_TIMEOUT, &(u64::from(seconds) * 1000).to_be_bytes())
}

fn learn(map: &str, key: &[Field], value: &[Field], seconds: u32) -> Vec<Attributes> {
    let (_, register) = load_fields(key, 0);
    dynamic(map, &[key, value].concat(), NFT_DYNSET_OP_UPDATE, |update| {
        with_timeout(update.number(NFTA_DYNSET_SREG_DATA, NFT_REG32_00 + register), seconds)
    })
}

/// Loads the type of the source address (`NFTA_FIB_F_SADDR`) or destination address (`NFTA_FIB_F_DADDR`) into the first
/// register.
fn address_type(flags: u32) -> Attributes {
    let data = Attributes::default()
        .number(NFTA_FIB_DREG, NFT_REG32_00)
        .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
    expression("fib", data.number(NFTA_FIB_FLAGS, flags))
}

/// Looks up the fields in a map, and loads the value into the register `NFT_REG32_00 + register`. Earlier registers are kept.
fn map_value(map: &str, fields: &[Field], register: u32) -> Vec<Attributes> {
    let (mut all, _) = load_fields(fields, register);
    let lookup = Attributes::default()
        .text(NFTA_LOOKUP_SET, map)
        .number(NFTA_LOOKUP_SREG, NFT_REG32_00 + register)
        .number(NFTA_LOOKUP_DREG, NFT_REG32_00 + register);
    all.push(expression("lookup", lookup));
    all
}

/// Returns the register after an address, which takes one register for IPv4 and four for IPv6.
fn port_register(family: Family) -> u32 {
    u32::from(family.bits()) / 32
}

/// DNATs the connection to the address and port in the first registers.
fn dnat(family: Family) -> Attributes {
    let port = NFT_REG32_00 + port_register(family);
    expression("nat", nat_to_register(NFT_NAT_DNAT, family).number(NFTA_NAT_REG_PROTO_MIN, port))
}

/// Looks up the fields in a map, and SNATs the connection to the address found there.
fn snat(family: Family, map: &str, fields: &[Field]) -> Vec<Attributes> {
    let mut all = map_value(map, fields, 0);
    all.push(expression("nat", nat_to_register(NFT_NAT_SNAT, family)));
    all
}

/// Looks up the fields in a map, and SNATs the connection to the address found there, with a random port.
fn random_snat(family: Family, map: &str, fields: &[Field], ports: Option<(u16, u16)>) -> Vec<Attributes> {
    let mut all = map_value(map, fields, 0);
    let mut nat =
        nat_to_register(NFT_NAT_SNAT, family).number(NFTA_NAT_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY);
    if let Some((first, last)) = ports {
        // An address takes up to four registers.
        let (low, high) = (NFT_REG32_00 + 4, NFT_REG32_00 + 5);
        all.extend([immediate(low, &first.to_be_bytes()), immediate(high, &last.to_be_bytes())]);
        nat = nat.number(NFTA_NAT_REG_PROTO_MIN, low).number(NFTA_NAT_REG_PROTO_MAX, high);
    }
    all.push(expression("nat", nat));
    all
}

/// Returns the attributes of a translation (`NFT_NAT_SNAT` or `NFT_NAT_DNAT`) to the address in the first register.
fn nat_to_register(kind: u32, family: Family) -> Attributes {
    let number = match family {
        Family::Ipv4 => NFPROTO_IPV4,
        Family::Ipv6 => NFPROTO_IPV6,
    };
    let data = Attributes::default().number(NFTA_NAT_TYPE, kind).number(NFTA_NAT_FAMILY, number.into());
    data.number(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00)
}

/// Overwrites a port. The flag makes the kernel find and update the checksum of TCP or UDP (net/netfilter/nft_payload.c,
/// `nft_payload_l4csum_update`).
fn set_port(field: Field, port: u16) -> Vec<Attributes> {
    let data = Attributes::default()
        .number(NFTA_PAYLOAD_SREG, NFT_REG32_00)
        .number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER)
        .number(NFTA_PAYLOAD_OFFSET, if field == Field::SourcePort { 0 } else { 2 })
        .number(NFTA_PAYLOAD_LEN, 2)
        .number(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
    vec![immediate(NFT_REG32_00, &port.to_be_bytes()), expression("payload", data)]
}

/// Overwrites the hop limit. For IPv4, the kernel also updates the header's checksum.
fn set_hop_limit(family: Family, hops: u8) -> Vec<Attributes> {
    const IPV4_CHECKSUM_OFFSET: u32 = 10;
    let mut data = Attributes::default()
        .number(NFTA_PAYLOAD_SREG, NFT_REG32_00)
        .number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER)
        .number(NFTA_PAYLOAD_OFFSET, hop_limit_offset(family))
        .number(NFTA_PAYLOAD_LEN, 1);
    if family == Family::Ipv4 {
        data = data.number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
        data = data.number(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET);
    }
    vec![immediate(NFT_REG32_00, &[hops]), expression("payload", data)]
}

fn count(set: &str) -> Attributes {
    let data = Attributes::default()
        .text(NFTA_DYNSET_SET_NAME, set)
        .number(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE)
        .number(NFTA_DYNSET_SREG_KEY, NFT_REG32_00)
        .nested(NFTA_DYNSET_EXPR, counter());
    expression("dynset", data)
}

/// Encodes a packet and byte counter that starts at zero.
pub(super) fn counter() -> Attributes {
    expression(
        "counter",
        Attributes::default().bytes(NFTA_COUNTER_BYTES, &[0; 8]).bytes(NFTA_COUNTER_PACKETS, &[0; 8]),
    )
}

fn masquerade(ports: Option<(u16, u16)>) -> Vec<Attributes> {
    let Some((first, last)) = ports else {
        return vec![expression(
            "masq",
            Attributes::default().number(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY),
        )];
    };
    let (low, high) = (NFT_REG32_00, NFT_REG32_00 + 1);
    let range = Attributes::default()
        .number(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY | NF_NAT_RANGE_PROTO_SPECIFIED)
        .number(NFTA_MASQ_REG_PROTO_MIN, low)
        .number(NFTA_MASQ_REG_PROTO_MAX, high);
    vec![
        immediate(low, &first.to_be_bytes()),
        immediate(high, &last.to_be_bytes()),
        expression("masq", range),
    ]
}

fn immediate(register: u32, value: &[u8]) -> Attributes {
    let value = Attributes::default().bytes(NFTA_DATA_VALUE, value);
    expression(
        "immediate",
        Attributes::default().number(NFTA_IMMEDIATE_DREG, register).nested(NFTA_IMMEDIATE_DATA, value),
    )
}

pub(super) fn verdict(verdict: &Verdict) -> Attributes {
    expression(
        "immediate",
        Attributes::default()
            .number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT)
            .nested(NFTA_IMMEDIATE_DATA, verdict_data(verdict)),
    )
}

/// Encodes a verdict as the data of an `immediate` expression or of a verdict map element.
pub(super) fn verdict_data(verdict: &Verdict) -> Attributes {
    let (code, chain) = match verdict {
        Verdict::Accept => (NF_ACCEPT, None),
        Verdict::Drop => (NF_DROP, None),
        Verdict::Return => (NFT_RETURN, None),
        Verdict::Jump(chain) => (NFT_JUMP, Some(chain)),
        Verdict::Goto(chain) => (NFT_GOTO, Some(chain)),
    };
    let verdict = Attributes::default().number(NFTA_VERDICT_CODE, code as u32);
    let verdict = chain.into_iter().fold(verdict, |verdict, chain| verdict.text(NFTA_VERDICT_CHAIN, chain));
    Attributes::default().nested(NFTA_DATA_VERDICT, verdict)
}

/// Loads a field into the register `NFT_REG32_00 + register`.
fn load(field: Field, register: u32) -> Attributes {
    let (offset, register) = (register, NFT_REG32_00 + register);
    match source_of(field) {
        FieldSource::Conntrack { key, direction, .. } => load_ct(key, direction, offset),
        FieldSource::Meta { key, .. } => expression(
            "meta",
            Attributes::default().number(NFTA_META_DREG, register).number(NFTA_META_KEY, key),
        ),
        FieldSource::Route { key, .. } => {
            expression("rt", Attributes::default().number(NFTA_RT_DREG, register).number(NFTA_RT_KEY, key))
        }
        FieldSource::Random { first, count } => {
            let data =
                Attributes::default().number(NFTA_NG_DREG, register).number(NFTA_NG_TYPE, NFT_NG_RANDOM);
            expression("numgen", data.number(NFTA_NG_MODULUS, count).number(NFTA_NG_OFFSET, first))
        }
        FieldSource::Payload { base, offset, length } => {
            let data = Attributes::default()
                .number(NFTA_PAYLOAD_DREG, register)
                .number(NFTA_PAYLOAD_BASE, base)
                .number(NFTA_PAYLOAD_OFFSET, offset);
            expression("payload", data.number(NFTA_PAYLOAD_LEN, length))
        }
    }
}

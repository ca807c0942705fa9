//! Encodes the tables, sets, chains and rules of [`tartan_dataplane::nftables`] as netlink messages.
//!
//! A rule is a list of expressions that pass values through registers: one expression loads a packet field, and the
//! next compares it or looks it up in a set. "The first register" means `NFT_REG32_00`.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use tartan_dataplane::nftables::{
    BaseKind, Chain, Field, Holds, Hook, KeyType, Rule, Set, Statement, Table, TableFamily,
};
use tartan_model::Family;

use super::socket::Batch;
use super::uapi::*;
use crate::wire::{Attributes, octets};

/// How long an element of a counter set is kept after the last packet that matched it: one day.
const COUNTER_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;
/// Maximum number of elements that packets can add to a counter set. The kernel allocates space for all of them when it
/// creates the set, and scans that whole space on every dump.
const MAX_COUNTERS: u32 = 8_191;

impl Batch {
    /// Creates a table, or changes the flags of an existing one.
    pub fn add_table(&mut self, family: TableFamily, name: &str, flags: u32) -> usize {
        let attributes = Attributes::default().text(NFTA_TABLE_NAME, name).number(NFTA_TABLE_FLAGS, flags);
        self.push(NFT_MSG_NEWTABLE, family, NLM_F_CREATE, attributes)
    }

    /// Deletes a table and everything in it. The table must exist.
    pub fn delete_table(&mut self, family: TableFamily, name: &str) -> usize {
        self.push(NFT_MSG_DELTABLE, family, 0, Attributes::default().text(NFTA_TABLE_NAME, name))
    }

    /// Deletes all rules in a table.
    pub fn clear_table(&mut self, table: &Table) {
        self.push(NFT_MSG_DELRULE, table.family, 0, Attributes::default().text(NFTA_RULE_TABLE, &table.name));
    }

    /// Deletes a chain. The chain must exist, and no rule may jump to it.
    pub fn delete_chain(&mut self, table: &Table, chain: &str) {
        let attributes =
            Attributes::default().text(NFTA_CHAIN_TABLE, &table.name).text(NFTA_CHAIN_NAME, chain);
        self.push(NFT_MSG_DELCHAIN, table.family, 0, attributes);
    }

    /// Creates a table's sets, chains and rules, replacing any existing rules.
    pub fn fill_table(&mut self, table: &Table) {
        self.clear_table(table);
        for set in &table.sets {
            self.push(NFT_MSG_NEWSET, table.family, NLM_F_CREATE, encode_set(&table.name, set));
        }
        for chain in &table.chains {
            self.push(NFT_MSG_NEWCHAIN, table.family, NLM_F_CREATE, encode_chain(table, chain));
            for rule in &chain.rules {
                let attributes = encode_rule(&table.name, &chain.name, rule);
                self.push(NFT_MSG_NEWRULE, table.family, NLM_F_CREATE | NLM_F_APPEND, attributes);
            }
        }
    }
}

/// The `NFTA_SET_USERDATA` that `nft` writes for a set of `typeof udp dport . @th,96,24`. Without it, `nft` cannot list
/// the 3-byte VNI field.
const PORT_AND_VNI_USERDATA: [u8; 78] = *b"\x00\x04\x00\x00\x00\x00\x03\x46\x00\x04\x0d\x00\x00\x00\x01\x3e\x00\x14\x00\x04\
\x07\x00\x00\x00\x01\x0c\x00\x04\x06\x00\x00\x00\x01\x04\x02\x00\x00\x00\x01\x26\x00\x04\x07\x00\x00\x00\x01\x1e\x00\x04\
\x00\x00\x00\x00\x01\x04\x00\x00\x00\x00\x02\x04\x03\x00\x00\x00\x03\x04\x60\x00\x00\x00\x04\x04\x18\x00\x00\x00";

fn encode_set(table: &str, set: &Set) -> Attributes {
    let flags = match set.holds {
        Holds::Keys => 0,
        Holds::Ranges => NFT_SET_INTERVAL | NFT_SET_CONCAT,
        Holds::Counters => NFT_SET_TIMEOUT | NFT_SET_EVAL,
        Holds::Values(_) => NFT_SET_MAP,
    };
    let (kind, length) = type_of(&set.key);
    let attributes = Attributes::default()
        .text(NFTA_SET_TABLE, table)
        .text(NFTA_SET_NAME, set.name)
        .number(NFTA_SET_FLAGS, flags)
        .number(NFTA_SET_KEY_TYPE, kind)
        .number(NFTA_SET_KEY_LEN, length)
        // The kernel requires an ID. Rules refer to sets by name, so every set can use the same one.
        .number(NFTA_SET_ID, 1);
    if set.key == [KeyType::Port, KeyType::Vni] {
        return attributes.bytes(NFTA_SET_USERDATA, &PORT_AND_VNI_USERDATA);
    }
    match set.holds {
        Holds::Keys => attributes,
        Holds::Ranges => attributes.nested(
            NFTA_SET_DESC,
            Attributes::default().nested(NFTA_SET_DESC_CONCAT, field_lengths(&set.key)),
        ),
        Holds::Counters => {
            let size = Attributes::default().number(NFTA_SET_DESC_SIZE, MAX_COUNTERS);
            attributes.nested(NFTA_SET_DESC, size).bytes(NFTA_SET_TIMEOUT, &COUNTER_TIMEOUT_MS.to_be_bytes())
        }
        Holds::Values(value) => {
            let (kind, length) = type_of(value);
            let attributes = attributes.number(NFTA_SET_DATA_TYPE, kind).number(NFTA_SET_DATA_LEN, length);
            if set.key == [KeyType::IfName] {
                attributes.bytes(NFTA_SET_USERDATA, &host_order_userdata())
            } else {
                attributes
            }
        }
    }
}

/// Returns set user data that tells `nft` that the keys are in host byte order, as marks and interface names are.
pub(super) fn host_order_userdata() -> [u8; 6] {
    let [a, b, c, d] = BYTEORDER_HOST_ENDIAN.to_ne_bytes();
    [NFTNL_UDATA_SET_KEYBYTEORDER, 4, a, b, c, d]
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
        KeyType::Vni => TYPE_INTEGER,
        KeyType::Ipv4 => TYPE_IPADDR,
        KeyType::Ipv6 => TYPE_IP6ADDR,
        KeyType::Mac => TYPE_ETHERADDR,
        KeyType::Protocol => TYPE_INET_PROTOCOL,
        KeyType::Port => TYPE_INET_SERVICE,
        KeyType::IfName => TYPE_IFNAME,
    }
}

/// Returns the length of a key field in bytes.
pub(super) const fn length(part: KeyType) -> usize {
    match part {
        KeyType::IfName | KeyType::Ipv6 => 16,
        KeyType::Ipv4 => 4,
        KeyType::Mac => 6,
        KeyType::Protocol => 1,
        KeyType::Port => 2,
        KeyType::Vni => 3,
    }
}

fn encode_chain(table: &Table, chain: &Chain) -> Attributes {
    let attributes =
        Attributes::default().text(NFTA_CHAIN_TABLE, &table.name).text(NFTA_CHAIN_NAME, &chain.name);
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
    };
    attributes
        .nested(NFTA_CHAIN_HOOK, hook)
        .number(NFTA_CHAIN_POLICY, NF_ACCEPT.cast_unsigned())
        .text(NFTA_CHAIN_TYPE, kind)
}

fn encode_rule(table: &str, chain: &str, rule: &Rule) -> Attributes {
    let expressions = rule
        .iter()
        .flat_map(expressions)
        .fold(Attributes::default(), |all, one| all.nested(NFTA_LIST_ELEM, one));
    Attributes::default()
        .text(NFTA_RULE_TABLE, table)
        .text(NFTA_RULE_CHAIN, chain)
        .nested(NFTA_RULE_EXPRESSIONS, expressions)
}

pub(super) fn expressions(statement: &Statement) -> Vec<Attributes> {
    match statement {
        Statement::Is(field, value) => vec![load(*field, 0), compare(NFT_CMP_EQ, value)],
        Statement::Not(field, value) => vec![load(*field, 0), compare(NFT_CMP_NEQ, value)],
        Statement::LongerThan(length) => compare_number(packet_length(), NFT_CMP_GT, *length),
        Statement::Percent(percent) => compare_number(random_below(100), NFT_CMP_LT, u32::from(*percent)),
        Statement::In(set, fields) => {
            lookup_fields(set, fields, |lookup| lookup.number(NFTA_LOOKUP_FLAGS, 0))
        }
        Statement::NotIn(set, fields) => {
            lookup_fields(set, fields, |lookup| lookup.number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV))
        }
        Statement::Count(set, field) => vec![load(*field, 0), count(set)],
        Statement::Marked(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(*bits, 0), compare(NFT_CMP_NEQ, &[0; 4])]
        }
        Statement::Unmarked(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(*bits, 0), compare(NFT_CMP_EQ, &[0; 4])]
        }
        Statement::SetPriority(map, fields) => [
            lookup_fields(map, fields, |lookup| lookup.number(NFTA_LOOKUP_DREG, NFT_REG32_00)),
            vec![set_priority()],
        ]
        .concat(),
        Statement::ClearPriority => vec![immediate(NFT_REG32_00, &[0; 4]), set_priority()],
        Statement::IsNew => is_new(),
        Statement::Mark(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(!*bits, *bits), packet_mark(NFTA_META_SREG)]
        }
        Statement::Unmark(bits) => {
            vec![packet_mark(NFTA_META_DREG), bitwise(!*bits, 0), packet_mark(NFTA_META_SREG)]
        }
        Statement::Notrack => vec![Attributes::default().text(NFTA_EXPR_NAME, "notrack")],
        Statement::Masquerade(ports) => masquerade(*ports),
        Statement::MasqueradeKeepingPort => vec![expression("masq", Attributes::default())],
        Statement::ToThisHost => vec![destination_type(), compare(NFT_CMP_EQ, &RTN_LOCAL.to_ne_bytes())],
        Statement::Redirect(family, map, fields) => dnat(*family, map, fields),
        Statement::RedirectTo(address) => {
            vec![
                immediate(NFT_REG32_00, &octets(*address)),
                expression("nat", dnat_to_register(Family::of(*address))),
            ]
        }
        Statement::SetPort(field, port) => set_port(*field, *port),
        Statement::Jump(chain) => vec![verdict(NFT_JUMP, Some(chain))],
        Statement::Goto(chain) => vec![verdict(NFT_GOTO, Some(chain))],
        Statement::Accept => vec![verdict(NF_ACCEPT, None)],
        Statement::Drop => vec![verdict(NF_DROP, None)],
    }
}

pub(super) fn expression(name: &str, data: Attributes) -> Attributes {
    Attributes::default().text(NFTA_EXPR_NAME, name).nested(NFTA_EXPR_DATA, data)
}

pub(super) fn compare(op: u32, value: &[u8]) -> Attributes {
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

/// Matches packets whose conntrack state is `new`.
fn is_new() -> Vec<Attributes> {
    let load = expression(
        "ct",
        Attributes::default().number(NFTA_CT_DREG, NFT_REG32_00).number(NFTA_CT_KEY, NFT_CT_STATE),
    );
    vec![load, bitwise(ct_state_bit(IP_CT_NEW), 0), compare(NFT_CMP_NEQ, &[0; 4])]
}

/// Replaces the first register with `(register & mask) ^ xor`. Marks and conntrack states are in host byte order.
pub(super) fn bitwise(mask: u32, xor: u32) -> Attributes {
    let value = |number: u32| Attributes::default().bytes(NFTA_DATA_VALUE, &number.to_ne_bytes());
    let data = Attributes::default()
        .number(NFTA_BITWISE_SREG, NFT_REG32_00)
        .number(NFTA_BITWISE_DREG, NFT_REG32_00)
        .number(NFTA_BITWISE_LEN, 4);
    expression("bitwise", data.nested(NFTA_BITWISE_MASK, value(mask)).nested(NFTA_BITWISE_XOR, value(xor)))
}

/// Compares a host-order number with `value`. The number is converted to network byte order first, because the kernel
/// compares byte by byte (net/netfilter/nft_cmp.c).
fn compare_number(number: Attributes, op: u32, value: u32) -> Vec<Attributes> {
    let registers = Attributes::default()
        .number(NFTA_BYTEORDER_SREG, NFT_REG32_00)
        .number(NFTA_BYTEORDER_DREG, NFT_REG32_00);
    let order = registers
        .number(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON)
        .number(NFTA_BYTEORDER_LEN, 4)
        .number(NFTA_BYTEORDER_SIZE, 4);
    vec![number, expression("byteorder", order), compare(op, &value.to_be_bytes())]
}

fn packet_length() -> Attributes {
    expression(
        "meta",
        Attributes::default().number(NFTA_META_DREG, NFT_REG32_00).number(NFTA_META_KEY, NFT_META_LEN),
    )
}

fn random_below(limit: u32) -> Attributes {
    expression(
        "numgen",
        Attributes::default()
            .number(NFTA_NG_DREG, NFT_REG32_00)
            .number(NFTA_NG_MODULUS, limit)
            .number(NFTA_NG_TYPE, NFT_NG_RANDOM),
    )
}

/// Loads the fields into consecutive registers and looks up their concatenation in a set. `configure` adds flags or a
/// destination register to the lookup.
fn lookup_fields(
    set: &str,
    fields: &[Field],
    configure: impl Fn(Attributes) -> Attributes,
) -> Vec<Attributes> {
    let mut register = 0;
    let mut all = Vec::new();
    for field in fields {
        all.push(load(*field, register));
        register += source_of(*field).length().div_ceil(4);
    }
    let lookup = Attributes::default().text(NFTA_LOOKUP_SET, set).number(NFTA_LOOKUP_SREG, NFT_REG32_00);
    all.push(expression("lookup", configure(lookup)));
    all
}

fn destination_type() -> Attributes {
    address_type(NFTA_FIB_F_DADDR)
}

/// Loads the type of the source address, such as `RTN_LOCAL`, into the first register.
pub(super) fn source_type() -> Attributes {
    address_type(NFTA_FIB_F_SADDR)
}

/// Loads the type of the source address (`NFTA_FIB_F_SADDR`) or destination address (`NFTA_FIB_F_DADDR`) into the first
/// register.
fn address_type(flags: u32) -> Attributes {
    let data = Attributes::default()
        .number(NFTA_FIB_DREG, NFT_REG32_00)
        .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
    expression("fib", data.number(NFTA_FIB_FLAGS, flags))
}

/// Looks up the fields in a map, and DNATs the connection to the address and port found there.
fn dnat(family: Family, map: &str, fields: &[Field]) -> Vec<Attributes> {
    // The port is in the register after the address, which takes one register for IPv4 and four for IPv6.
    let registers = u32::from(family.bits()) / 32;
    let data = dnat_to_register(family).number(NFTA_NAT_REG_PROTO_MIN, NFT_REG32_00 + registers);
    let mut all = lookup_fields(map, fields, |lookup| lookup.number(NFTA_LOOKUP_DREG, NFT_REG32_00));
    all.push(expression("nat", data));
    all
}

/// Returns the attributes of a DNAT to the address in the first register.
fn dnat_to_register(family: Family) -> Attributes {
    let number = match family {
        Family::Ipv4 => NFPROTO_IPV4,
        Family::Ipv6 => NFPROTO_IPV6,
    };
    let data =
        Attributes::default().number(NFTA_NAT_TYPE, NFT_NAT_DNAT).number(NFTA_NAT_FAMILY, number.into());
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

pub(super) fn verdict(code: i32, chain: Option<&str>) -> Attributes {
    expression(
        "immediate",
        Attributes::default()
            .number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT)
            .nested(NFTA_IMMEDIATE_DATA, verdict_data(code, chain)),
    )
}

/// Encodes a verdict as the data of an `immediate` expression or of a verdict map element.
pub(super) fn verdict_data(code: i32, chain: Option<&str>) -> Attributes {
    let verdict = Attributes::default().number(NFTA_VERDICT_CODE, code as u32);
    let verdict = chain.into_iter().fold(verdict, |verdict, chain| verdict.text(NFTA_VERDICT_CHAIN, chain));
    Attributes::default().nested(NFTA_DATA_VERDICT, verdict)
}

/// Where the kernel loads a field from.
enum FieldSource {
    /// Packet metadata (the `meta` expression).
    Meta { key: u32, length: u32 },
    /// The packet's route (the `rt` expression).
    Route { key: u32, length: u32 },
    /// Packet bytes, at an offset from the link-layer, network or transport header that `base` selects.
    Payload { base: u32, offset: u32, length: u32 },
}

impl FieldSource {
    fn length(&self) -> u32 {
        match self {
            FieldSource::Meta { length, .. }
            | FieldSource::Route { length, .. }
            | FieldSource::Payload { length, .. } => *length,
        }
    }
}

fn source_of(field: Field) -> FieldSource {
    let payload = |base, offset, length| FieldSource::Payload { base, offset, length };
    match field {
        Field::Iifname => FieldSource::Meta { key: NFT_META_IIFNAME, length: 16 },
        Field::Oifname => FieldSource::Meta { key: NFT_META_OIFNAME, length: 16 },
        Field::Iif => FieldSource::Meta { key: NFT_META_IIF, length: 4 },
        Field::Iifkind => FieldSource::Meta { key: NFT_META_IIFKIND, length: 16 },
        Field::Oifkind => FieldSource::Meta { key: NFT_META_OIFKIND, length: 16 },
        Field::Priority => FieldSource::Meta { key: NFT_META_PRIORITY, length: 4 },
        Field::Ipv4NextHop => FieldSource::Route { key: NFT_RT_NEXTHOP4, length: 4 },
        Field::Ipv6NextHop => FieldSource::Route { key: NFT_RT_NEXTHOP6, length: 16 },
        Field::EtherDestination => payload(NFT_PAYLOAD_LL_HEADER, 0, 6),
        Field::Nfproto => FieldSource::Meta { key: NFT_META_NFPROTO, length: 1 },
        Field::Protocol => FieldSource::Meta { key: NFT_META_L4PROTO, length: 1 },
        Field::PacketType => FieldSource::Meta { key: NFT_META_PKTTYPE, length: 1 },
        Field::EtherSource => payload(NFT_PAYLOAD_LL_HEADER, 6, 6),
        Field::EtherType => payload(NFT_PAYLOAD_LL_HEADER, 12, 2),
        Field::Ipv4Source => payload(NFT_PAYLOAD_NETWORK_HEADER, 12, 4),
        Field::Ipv4Destination => payload(NFT_PAYLOAD_NETWORK_HEADER, 16, 4),
        Field::Ipv4SourceHead => payload(NFT_PAYLOAD_NETWORK_HEADER, 12, 1),
        Field::Ipv4DestinationHead => payload(NFT_PAYLOAD_NETWORK_HEADER, 16, 1),
        Field::Ipv6Source => payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 16),
        Field::Ipv6Destination => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 16),
        Field::ArpSenderMac => payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 6),
        Field::ArpSenderIpv4 => payload(NFT_PAYLOAD_NETWORK_HEADER, 14, 4),
        Field::ArpTargetIpv4 => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 4),
        Field::SourcePort => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2),
        Field::DestinationPort => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
        Field::IcmpType => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 1),
        Field::NdTarget => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 8, 16),
        Field::Vni => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 12, 3),
        Field::UdpPayload(offset) => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 8 + u32::from(offset), 8),
        Field::WasDecrypted => FieldSource::Meta { key: NFT_META_SECPATH, length: 1 },
        Field::WillBeEncrypted => FieldSource::Route { key: NFT_RT_XFRM, length: 1 },
    }
}

/// Loads a field into the register `NFT_REG32_00 + register`.
pub(super) fn load(field: Field, register: u32) -> Attributes {
    let register = NFT_REG32_00 + register;
    match source_of(field) {
        FieldSource::Meta { key, .. } => expression(
            "meta",
            Attributes::default().number(NFTA_META_DREG, register).number(NFTA_META_KEY, key),
        ),
        FieldSource::Route { key, .. } => {
            expression("rt", Attributes::default().number(NFTA_RT_DREG, register).number(NFTA_RT_KEY, key))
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

//! Reads the firewall chains of other programs, so that [`tartan_dataplane::obstacles`] can find rules that drop pod
//! traffic. Only matches on addresses, interfaces, protocols and ports are decoded; other matches become
//! [`Test::Unknown`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use tartan_dataplane::nftables::TableId;
use tartan_dataplane::policy;
use tartan_dataplane::reserved::mark::PASSING;
use tartan_dataplane::{ForeignChain, ForeignRule, Test, Verdict, name_server};
use tartan_model::{Cidr, Family};

use super::socket::Nftables;
use super::uapi::*;
use super::xtables;
use crate::KernelError;
use crate::wire::{self, Attributes};

/// The table families that see forwarded packets, with the names that `nft` uses for them.
pub(super) const FAMILIES: [(u8, &str); 4] =
    [(NFPROTO_IPV4, "ip"), (NFPROTO_IPV6, "ip6"), (NFPROTO_INET, "inet"), (NFPROTO_BRIDGE, "bridge")];
/// Maximum number of rules read from one table. A table with more rules is left out of the result.
const MAX_RULES: usize = 20_000;

/// Returns all chains of the other programs' tables that have a base chain on the forward hook.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(crate) fn read(nft: &mut Nftables) -> Result<Vec<ForeignChain>, KernelError> {
    let mut all = Vec::new();
    for (number, family) in FAMILIES {
        let found =
            nft.dump_nfproto(NFT_MSG_GETCHAIN, number, &Attributes::default(), usize::MAX, |body| {
                chain(family, body)
            })?;
        let tables: BTreeSet<String> = found
            .iter()
            .filter(|chain| chain.drops_by_default.is_some())
            .map(|chain| chain.table.clone())
            .collect();
        // Index the chains by name: a node with many Services has tens of thousands of chains and rules.
        let mut chains: BTreeMap<(String, String), ForeignChain> =
            found.into_iter().map(|chain| ((chain.table.clone(), chain.name.clone()), chain)).collect();
        let mut complete = BTreeSet::new();
        for table in tables {
            let of_table = Attributes::default().text(NFTA_RULE_TABLE, &table);
            let rules = nft.dump_nfproto(NFT_MSG_GETRULE, number, &of_table, MAX_RULES, |body| {
                rule(number, body).filter(|(of, ..)| *of == table)
            })?;
            if rules.len() > MAX_RULES {
                continue;
            }
            for (_, name, rule) in rules {
                if let Some(chain) = chains.get_mut(&(table.clone(), name)) {
                    chain.rules.push(rule);
                }
            }
            complete.insert(table);
        }
        all.extend(chains.into_values().filter(|chain| complete.contains(&chain.table)));
    }
    Ok(all)
}

/// Returns other programs' input chains whose default policy is drop, each as "family table chain" in `nft` syntax.
///
/// # Errors
/// Fails if nftables cannot be read.
pub fn dropping_input_chains() -> Result<Vec<String>, KernelError> {
    let mut nft = Nftables::open()?;
    let mut all = Vec::new();
    for (number, family) in FAMILIES.into_iter().filter(|(_, family)| *family != "bridge") {
        let found =
            nft.dump_nfproto(NFT_MSG_GETCHAIN, number, &Attributes::default(), usize::MAX, |body| {
                let (table, name) = (text(body, NFTA_CHAIN_TABLE)?, text(body, NFTA_CHAIN_NAME)?);
                let is_match = hook(body) == Some(NF_INET_LOCAL_IN)
                    && drops(body)
                    && !TableId::is_in_ruleset(&table)
                    && ![policy::TABLE, policy::TEMPORARY_TABLE].contains(&table.as_str());
                is_match.then(|| format!("{family} {table} {name}"))
            })?;
        all.extend(found);
    }
    Ok(all)
}

/// Returns the flowtables of all tables, each as "family table flowtable". Tartan creates none.
pub(crate) fn flowtables(nft: &mut Nftables) -> Result<Vec<String>, KernelError> {
    let mut all = Vec::new();
    for (number, family) in FAMILIES {
        let name = |body: &[u8]| {
            Some(format!(
                "{family} {} {}",
                text(body, NFTA_FLOWTABLE_TABLE)?,
                text(body, NFTA_FLOWTABLE_NAME)?
            ))
        };
        all.extend(nft.dump_nfproto(
            NFT_MSG_GETFLOWTABLE,
            number,
            &Attributes::default(),
            usize::MAX,
            name,
        )?);
    }
    Ok(all)
}

/// Returns true if Tartan writes a table with this name.
pub fn is_own_table(name: &str) -> bool {
    TableId::is_in_ruleset(name)
        || [policy::TABLE, policy::TEMPORARY_TABLE, name_server::TABLE, tartan_dataplane::lookups::TABLE]
            .contains(&name)
}

fn hook(body: &[u8]) -> Option<u32> {
    wire::find(body, NFTA_CHAIN_HOOK).and_then(|hook| number(wire::find(hook, NFTA_HOOK_HOOKNUM)?))
}

/// Returns true if a chain's default policy is drop.
fn drops(body: &[u8]) -> bool {
    wire::find(body, NFTA_CHAIN_POLICY).and_then(number) == Some(NF_DROP.cast_unsigned())
}

pub(super) fn text(body: &[u8], kind: u16) -> Option<String> {
    wire::text(wire::find(body, kind)?).map(str::to_owned)
}

pub(super) fn number(value: &[u8]) -> Option<u32> {
    value.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

fn chain(family: &'static str, body: &[u8]) -> Option<ForeignChain> {
    let (table, name) = (text(body, NFTA_CHAIN_TABLE)?, text(body, NFTA_CHAIN_NAME)?);
    if is_own_table(&table) {
        return None;
    }
    // Only base chains on the forward hook are entry points; NAT chains drop nothing on their own. In bridge tables the
    // hook is `NF_BR_FORWARD`, which has the same number.
    let entry = (hook(body) == Some(NF_INET_FORWARD)).then(|| drops(body));
    Some(ForeignChain { family, table, name, drops_by_default: entry, rules: Vec::new() })
}

/// Parses a dumped rule into its table name, its chain name, and the matches and verdict that can be decoded.
pub(super) fn rule(table_family: u8, body: &[u8]) -> Option<(String, String, ForeignRule)> {
    let (table, chain) = (text(body, NFTA_RULE_TABLE)?, text(body, NFTA_RULE_CHAIN)?);
    let mut parser = RuleParser { family: family(table_family), ..RuleParser::default() };
    for (_, expression) in wire::attributes(wire::find(body, NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
        let name = wire::find(expression, NFTA_EXPR_NAME).and_then(wire::text).unwrap_or_default();
        parser.parse_expression(name, wire::find(expression, NFTA_EXPR_DATA).unwrap_or_default());
    }
    Some((table, chain, parser.rule))
}

/// The packet field that an earlier expression of the rule loaded into a register.
#[derive(Debug, Clone, Copy)]
enum RegisterValue {
    Source(Family),
    Destination(Family),
    Iifname,
    Oifname,
    Family,
    Protocol,
    DestinationPort,
    /// The routing type of the destination address.
    DestinationType,
    /// These bits of the conntrack state.
    State(u32),
    /// These bits of the packet mark.
    Mark(u32),
    /// A constant address.
    Address(IpAddr),
    /// An address masked to a prefix: its family, true for the source or false for the destination, and the prefix
    /// length.
    Masked(Family, bool, u8),
}

/// Decodes a rule's expressions in order, tracking the contents of the registers.
#[derive(Default)]
struct RuleParser {
    registers: HashMap<u32, RegisterValue>,
    /// The packet's address family, if the table's family or an earlier match determines it.
    family: Option<Family>,
    rule: ForeignRule,
}

impl RuleParser {
    fn parse_expression(&mut self, name: &str, data: &[u8]) {
        let field = |kind| wire::find(data, kind);
        let register = |kind| field(kind).and_then(number).unwrap_or(u32::MAX);
        match name {
            "payload"
                if (
                    register(NFTA_PAYLOAD_BASE),
                    register(NFTA_PAYLOAD_OFFSET),
                    register(NFTA_PAYLOAD_LEN),
                ) == (NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2) =>
            {
                self.load(register(NFTA_PAYLOAD_DREG), Some(RegisterValue::DestinationPort));
            }
            "fib"
                if (register(NFTA_FIB_RESULT), register(NFTA_FIB_FLAGS))
                    == (NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR) =>
            {
                self.load(register(NFTA_FIB_DREG), Some(RegisterValue::DestinationType));
            }
            "payload" => {
                let loaded = self.family.and_then(|of| {
                    payload(
                        of,
                        register(NFTA_PAYLOAD_BASE),
                        register(NFTA_PAYLOAD_OFFSET),
                        register(NFTA_PAYLOAD_LEN),
                    )
                });
                self.load(register(NFTA_PAYLOAD_DREG), loaded);
            }
            "meta" if field(NFTA_META_DREG).is_some() => {
                self.load(register(NFTA_META_DREG), meta(register(NFTA_META_KEY)))
            }
            "ct" if register(NFTA_CT_KEY) == NFT_CT_STATE => {
                self.load(register(NFTA_CT_DREG), Some(RegisterValue::State(u32::MAX)));
            }
            "bitwise" => {
                let mask = field(NFTA_BITWISE_MASK).and_then(|mask| wire::find(mask, NFTA_DATA_VALUE));
                let loaded = self.registers.get(&register(NFTA_BITWISE_SREG));
                let result = loaded.and_then(|loaded| masked(*loaded, mask?));
                self.load(register(NFTA_BITWISE_DREG), result);
            }
            "cmp" => {
                let value = field(NFTA_CMP_DATA)
                    .and_then(|value| wire::find(value, NFTA_DATA_VALUE))
                    .unwrap_or_default();
                let test = self
                    .registers
                    .get(&register(NFTA_CMP_SREG))
                    .and_then(|loaded| parse_comparison(*loaded, register(NFTA_CMP_OP), value));
                if let Some(Test::Family(family)) = test {
                    self.family = Some(family);
                }
                self.rule.tests.push(test.unwrap_or(Test::Unknown));
            }
            "lookup" => {
                use RegisterValue::{DestinationPort, DestinationType, Mark, Protocol, State};
                let loaded = self.registers.get(&register(NFTA_LOOKUP_SREG));
                let known = loaded.is_some_and(|it| {
                    !matches!(it, Protocol | DestinationPort | DestinationType | State(_) | Mark(_))
                });
                self.rule.tests.push(if known { Test::InSet } else { Test::Unknown });
                // A verdict map may accept the packet.
                if register(NFTA_LOOKUP_DREG) == NFT_REG_VERDICT {
                    self.rule.tests.push(Test::Unknown);
                    self.rule.verdict = Some(Verdict::Accept);
                }
            }
            "immediate" if register(NFTA_IMMEDIATE_DREG) == NFT_REG_VERDICT => {
                self.rule.verdict = field(NFTA_IMMEDIATE_DATA).and_then(verdict)
            }
            "reject" => self.rule.verdict = Some(Verdict::Drop),
            "immediate" => {
                let value = field(NFTA_IMMEDIATE_DATA).and_then(|data| wire::find(data, NFTA_DATA_VALUE));
                self.load(
                    register(NFTA_IMMEDIATE_DREG),
                    value.and_then(wire::address).map(RegisterValue::Address),
                );
            }
            "nat" if register(NFTA_NAT_TYPE) == NFT_NAT_DNAT => {
                let target = match self.registers.get(&register(NFTA_NAT_REG_ADDR_MIN)) {
                    Some(RegisterValue::Address(address)) => Some(*address),
                    _ => None,
                };
                self.rule.verdict = Some(Verdict::Translate(target));
            }
            "redir" => self.rule.verdict = Some(Verdict::Translate(None)),
            "target" => {
                let name = field(NFTA_TARGET_NAME).and_then(wire::text).unwrap_or_default();
                let info = field(NFTA_TARGET_INFO).unwrap_or_default();
                self.rule.verdict = xtables::verdict(name, register(NFTA_TARGET_REV), info, self.family);
            }
            "match" => {
                let name = field(NFTA_MATCH_NAME).and_then(wire::text).unwrap_or_default();
                let info = field(NFTA_MATCH_INFO).unwrap_or_default();
                self.rule.tests.extend(xtables::test(name, register(NFTA_MATCH_REV), info));
            }
            // These expressions do not affect whether the rule matches. Some overwrite a register with an unknown
            // value.
            "meta" | "ct" | "counter" | "log" | "rt" | "fib" | "exthdr" | "notrack" => {
                if matches!(name, "ct" | "rt" | "fib" | "exthdr") {
                    self.registers.clear();
                }
            }
            _ => self.rule.tests.push(Test::Unknown),
        }
    }

    fn load(&mut self, register: u32, loaded: Option<RegisterValue>) {
        match loaded {
            Some(loaded) => self.registers.insert(register, loaded),
            None => self.registers.remove(&register),
        };
    }
}

/// Converts a table's `NFPROTO_*` number to an IP family. Returns `None` for tables that are not limited to one IP
/// family.
pub(super) fn family(number: u8) -> Option<Family> {
    match number {
        NFPROTO_IPV4 => Some(Family::Ipv4),
        NFPROTO_IPV6 => Some(Family::Ipv6),
        _ => None,
    }
}

/// Returns the `NFPROTO_*` number of the tables for one IP family (`ip` or `ip6`).
pub(super) const fn nfproto_of(family: Family) -> u8 {
    match family {
        Family::Ipv4 => NFPROTO_IPV4,
        Family::Ipv6 => NFPROTO_IPV6,
    }
}

/// Recognizes a load of the source or destination address from the IP header. For a prefix that ends on a byte
/// boundary, the rule loads only the bytes of the prefix.
fn payload(family: Family, base: u32, offset: u32, length: u32) -> Option<RegisterValue> {
    if length == 0 || length > u32::from(family.bits() / 8) {
        return None;
    }
    match (family, base, offset) {
        (Family::Ipv4, NFT_PAYLOAD_NETWORK_HEADER, 12) | (Family::Ipv6, NFT_PAYLOAD_NETWORK_HEADER, 8) => {
            Some(RegisterValue::Source(family))
        }
        (Family::Ipv4, NFT_PAYLOAD_NETWORK_HEADER, 16) | (Family::Ipv6, NFT_PAYLOAD_NETWORK_HEADER, 24) => {
            Some(RegisterValue::Destination(family))
        }
        (Family::Ipv4, NFT_PAYLOAD_NETWORK_HEADER, 9) | (Family::Ipv6, NFT_PAYLOAD_NETWORK_HEADER, 6)
            if length == 1 =>
        {
            Some(RegisterValue::Protocol)
        }
        _ => None,
    }
}

fn meta(key: u32) -> Option<RegisterValue> {
    match key {
        NFT_META_IIFNAME => Some(RegisterValue::Iifname),
        NFT_META_OIFNAME => Some(RegisterValue::Oifname),
        NFT_META_MARK => Some(RegisterValue::Mark(u32::MAX)),
        NFT_META_NFPROTO => Some(RegisterValue::Family),
        NFT_META_L4PROTO => Some(RegisterValue::Protocol),
        _ => None,
    }
}

fn masked(loaded: RegisterValue, mask: &[u8]) -> Option<RegisterValue> {
    match loaded {
        RegisterValue::Source(family) => Some(RegisterValue::Masked(family, true, prefix(mask)?)),
        RegisterValue::Destination(family) => Some(RegisterValue::Masked(family, false, prefix(mask)?)),
        RegisterValue::State(_) => Some(RegisterValue::State(u32::from_ne_bytes(*mask.first_chunk()?))),
        RegisterValue::Mark(_) => Some(RegisterValue::Mark(u32::from_ne_bytes(*mask.first_chunk()?))),
        _ => None,
    }
}

/// Returns the prefix length of a netmask, or `None` if its set bits are not contiguous from the start.
fn prefix(mask: &[u8]) -> Option<u8> {
    let ones: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
    let leading: u32 = mask.iter().take_while(|byte| **byte == 0xff).count() as u32 * 8
        + mask.iter().find(|byte| **byte != 0xff).map_or(0, |byte| byte.leading_ones());
    (ones == leading).then(|| u8::try_from(ones).ok()).flatten()
}

fn parse_comparison(loaded: RegisterValue, op: u32, value: &[u8]) -> Option<Test> {
    let wanted = match op {
        NFT_CMP_EQ => true,
        NFT_CMP_NEQ => false,
        _ => return None,
    };
    let full_length = u8::try_from(value.len() * 8).ok()?;
    Some(match loaded {
        RegisterValue::Source(family) => Test::Source(range(family, value, full_length)?, wanted),
        RegisterValue::Destination(family) => Test::Destination(range(family, value, full_length)?, wanted),
        RegisterValue::Masked(family, true, bits) => Test::Source(range(family, value, bits)?, wanted),
        RegisterValue::Masked(family, false, bits) => Test::Destination(range(family, value, bits)?, wanted),
        RegisterValue::Iifname => Test::Iifname(name(value), wanted),
        RegisterValue::Oifname => Test::Oifname(name(value), wanted),
        RegisterValue::Family if wanted && value == [NFPROTO_IPV4] => Test::Family(Family::Ipv4),
        RegisterValue::Family if wanted && value == [NFPROTO_IPV6] => Test::Family(Family::Ipv6),
        RegisterValue::State(mask) => {
            let is_equal = value == (ct_state_bit(IP_CT_NEW) & mask).to_ne_bytes();
            Test::State { matches_new: is_equal == wanted }
        }
        RegisterValue::Mark(PASSING) if wanted && value == PASSING.to_ne_bytes() => Test::PodMark,
        RegisterValue::Protocol if wanted => Test::Protocol(*value.first()?),
        RegisterValue::DestinationPort if wanted => {
            let port = u16::from_be_bytes(*value.first_chunk()?);
            let ports = port..=port;
            Test::DestinationPorts(vec![ports])
        }
        RegisterValue::DestinationType if wanted && value == u32::from(libc::RTN_LOCAL).to_ne_bytes() => {
            Test::ToThisHost
        }
        _ => return None,
    })
}

fn name(value: &[u8]) -> Vec<u8> {
    value.split_inclusive(|byte| *byte == 0).next().unwrap_or_default().to_vec()
}

fn range(family: Family, value: &[u8], bits: u8) -> Option<Cidr> {
    let mut bytes = value.to_vec();
    bytes.resize(usize::from(family.bits() / 8), 0);
    let address = match family {
        Family::Ipv4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        Family::Ipv6 => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Cidr::containing(address, bits)
}

fn verdict(data: &[u8]) -> Option<Verdict> {
    let verdict = wire::find(data, NFTA_DATA_VERDICT)?;
    let chain = || text(verdict, NFTA_VERDICT_CHAIN);
    match number(wire::find(verdict, NFTA_VERDICT_CODE)?)? as i32 {
        NF_DROP => Some(Verdict::Drop),
        NF_ACCEPT => Some(Verdict::Accept),
        NFT_JUMP => chain().map(Verdict::Jump),
        NFT_GOTO => chain().map(Verdict::Goto),
        NFT_RETURN => Some(Verdict::Return),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_loads_are_recognized_only_at_address_offsets() {
        let source = |family, offset, length| matches!(payload(family, NFT_PAYLOAD_NETWORK_HEADER, offset, length), Some(RegisterValue::Source(found)) if found == family);
        assert!(source(Family::Ipv4, 12, 4) && source(Family::Ipv4, 12, 2));
        assert!(source(Family::Ipv6, 8, 16));
        assert!(!source(Family::Ipv4, 8, 1), "offset 8 is the TTL");
        assert!(!source(Family::Ipv4, 12, 8), "both addresses at once");
        assert!(!source(Family::Ipv6, 12, 4));
        assert!(
            family(NFPROTO_INET).is_none() && family(NFPROTO_BRIDGE).is_none(),
            "inet and bridge tables see both families"
        );
    }
}

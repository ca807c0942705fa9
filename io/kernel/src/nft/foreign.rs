//! Other people's chains for what is forwarded, read as far as [`tartan_dataplane::obstacles`] understands them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use tartan_dataplane::policy;
use tartan_dataplane::{ForeignChain, ForeignRule, TABLE, Test, Verdict};
use tartan_model::{Cidr, Family};

use super::docker;
use super::socket::Nftables;
use super::uapi::*;
use crate::KernelError;
use crate::wire::{self, Attributes};

/// Families of tables that see forwarded packets: their numbers (NFPROTO_) and words.
const FAMILIES: [(u8, &str); 4] =
    [(NFPROTO_IPV4, "ip"), (NFPROTO_IPV6, "ip6"), (NFPROTO_INET, "inet"), (NFPROTO_BRIDGE, "bridge")];
/// The most rules that are looked at in one table. Behind them nothing is told of it.
const MOST_RULES: usize = 20_000;

/// All chains of the tables in which forwarded packets enter one by themselves.
///
/// # Errors
/// When the kernel cannot be read.
pub(super) fn read(nft: &mut Nftables) -> Result<Vec<ForeignChain>, KernelError> {
    let mut all = Vec::new();
    for (number, family) in FAMILIES {
        let found =
            nft.dump_number(NFT_MSG_GETCHAIN, number, &Attributes::default(), usize::MAX, |body| {
                chain(family, body)
            })?;
        let tables: BTreeSet<String> =
            found.iter().filter(|chain| chain.entry.is_some()).map(|chain| chain.table.clone()).collect();
        // A node with many services has tens of thousands of chains and of rules.
        let mut chains: BTreeMap<(String, String), ForeignChain> =
            found.into_iter().map(|chain| ((chain.table.clone(), chain.name.clone()), chain)).collect();
        let mut whole = BTreeSet::new();
        for table in tables {
            let of_table = Attributes::default().text(NFTA_RULE_TABLE, &table);
            let rules = nft.dump_number(NFT_MSG_GETRULE, number, &of_table, MOST_RULES, |body| {
                rule(number, body).filter(|(of, ..)| *of == table)
            })?;
            if rules.len() > MOST_RULES {
                continue;
            }
            for (_, name, rule) in rules {
                if let Some(chain) = chains.get_mut(&(table.clone(), name)) {
                    chain.rules.push(rule);
                }
            }
            whole.insert(table);
        }
        all.extend(chains.into_values().filter(|chain| whole.contains(&chain.table)));
    }
    Ok(all)
}

/// Returns the chains that drop packets for this machine unless a rule accepts them, as `nft` takes them: family, table, chain.
///
/// # Errors
/// When the kernel cannot be read.
pub fn dropping_input_chains() -> Result<Vec<String>, KernelError> {
    let mut nft = Nftables::open()?;
    let mut all = Vec::new();
    for (number, family) in FAMILIES.into_iter().filter(|(_, family)| *family != "bridge") {
        let found =
            nft.dump_number(NFT_MSG_GETCHAIN, number, &Attributes::default(), usize::MAX, |body| {
                let (table, name) = (text(body, NFTA_CHAIN_TABLE)?, text(body, NFTA_CHAIN_NAME)?);
                let is_it = hook(body) == Some(NF_INET_LOCAL_IN)
                    && drops(body)
                    && table != TABLE
                    && table != policy::TABLE;
                is_it.then(|| format!("{family} {table} {name}"))
            })?;
        all.extend(found);
    }
    Ok(all)
}

fn hook(body: &[u8]) -> Option<u32> {
    wire::find(body, NFTA_CHAIN_HOOK).and_then(|hook| number(wire::find(hook, NFTA_HOOK_HOOKNUM)?))
}

/// Whether a chain drops what no rule decides about.
fn drops(body: &[u8]) -> bool {
    wire::find(body, NFTA_CHAIN_POLICY).and_then(number) == Some(NF_DROP.cast_unsigned())
}

fn text(body: &[u8], kind: u16) -> Option<String> {
    wire::text(wire::find(body, kind)?).map(str::to_owned)
}

fn number(value: &[u8]) -> Option<u32> {
    value.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

fn chain(family: &'static str, body: &[u8]) -> Option<ForeignChain> {
    let (table, name) = (text(body, NFTA_CHAIN_TABLE)?, text(body, NFTA_CHAIN_NAME)?);
    if table == TABLE || table == policy::TABLE {
        return None;
    }
    // A chain that translates addresses drops nothing by itself. `NF_BR_FORWARD` has the same number.
    let entry = (hook(body) == Some(NF_INET_FORWARD)).then(|| drops(body));
    Some(ForeignChain { family, table, name, entry, rules: Vec::new() })
}

/// Table, chain and what is understood of a rule.
fn rule(table_family: u8, body: &[u8]) -> Option<(String, String, ForeignRule)> {
    let (table, chain) = (text(body, NFTA_RULE_TABLE)?, text(body, NFTA_RULE_CHAIN)?);
    let mut reading = Reading { family: family(table_family), ..Reading::default() };
    for (_, expression) in wire::attributes(wire::find(body, NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
        let name = wire::find(expression, NFTA_EXPR_NAME).and_then(wire::text).unwrap_or_default();
        reading.take(name, wire::find(expression, NFTA_EXPR_DATA).unwrap_or_default());
    }
    if docker::is_ours(body) {
        // It asks for a mark that all packets of pods have there.
        reading.rule.tests.retain(|test| *test != Test::Unknown);
    }
    Some((table, chain, reading.rule))
}

/// What a register holds.
#[derive(Debug, Clone, Copy)]
enum Held {
    Source(Family),
    Destination(Family),
    Iifname,
    Oifname,
    Family,
    /// The same, of which only so many bits count.
    Masked(Family, bool, u8),
}

#[derive(Default)]
struct Reading {
    held: HashMap<u32, Held>,
    /// Whose header the network's is, if that is certain.
    family: Option<Family>,
    rule: ForeignRule,
}

impl Reading {
    fn take(&mut self, name: &str, data: &[u8]) {
        let field = |kind| wire::find(data, kind);
        let register = |kind| field(kind).and_then(number).unwrap_or(u32::MAX);
        match name {
            "payload" => {
                let held = self.family.and_then(|of| {
                    payload(
                        of,
                        register(NFTA_PAYLOAD_BASE),
                        register(NFTA_PAYLOAD_OFFSET),
                        register(NFTA_PAYLOAD_LEN),
                    )
                });
                self.load(register(NFTA_PAYLOAD_DREG), held);
            }
            "meta" if field(NFTA_META_DREG).is_some() => {
                self.load(register(NFTA_META_DREG), meta(register(NFTA_META_KEY)))
            }
            "bitwise" => {
                let mask = field(NFTA_BITWISE_MASK)
                    .and_then(|mask| wire::find(mask, NFTA_DATA_VALUE))
                    .and_then(prefix);
                let held = self
                    .held
                    .get(&register(NFTA_BITWISE_SREG))
                    .copied()
                    .zip(mask)
                    .and_then(|(held, bits)| masked(held, bits));
                self.load(register(NFTA_BITWISE_DREG), held);
            }
            "cmp" => {
                let value = field(NFTA_CMP_DATA)
                    .and_then(|value| wire::find(value, NFTA_DATA_VALUE))
                    .unwrap_or_default();
                let test = self
                    .held
                    .get(&register(NFTA_CMP_SREG))
                    .and_then(|held| compared(*held, register(NFTA_CMP_OP), value));
                if let Some(Test::Family(family)) = test {
                    self.family = Some(family);
                }
                self.rule.tests.push(test.unwrap_or(Test::Unknown));
            }
            "lookup" => {
                let known = self.held.contains_key(&register(NFTA_LOOKUP_SREG));
                self.rule.tests.push(if known { Test::Among } else { Test::Unknown });
            }
            "immediate" if register(NFTA_IMMEDIATE_DREG) == NFT_REG_VERDICT => {
                self.rule.verdict = field(NFTA_IMMEDIATE_DATA).and_then(verdict)
            }
            "reject" => self.rule.verdict = Some(Verdict::Drop),
            "target" if field(NFTA_TARGET_NAME).and_then(wire::text) == Some("REJECT") => {
                self.rule.verdict = Some(Verdict::Drop);
            }
            "match" => match field(NFTA_MATCH_NAME).and_then(wire::text) {
                Some("comment") => {}
                Some("set") => self.rule.tests.push(Test::Among),
                _ => self.rule.tests.push(Test::Unknown),
            },
            // What loads something into a register that is not known here, or does nothing to the packet's way.
            "meta" | "ct" | "counter" | "log" | "immediate" | "target" | "rt" | "fib" | "exthdr"
            | "notrack" => {
                if matches!(name, "ct" | "rt" | "fib" | "exthdr") {
                    self.held.clear();
                }
            }
            _ => self.rule.tests.push(Test::Unknown),
        }
    }

    fn load(&mut self, register: u32, held: Option<Held>) {
        match held {
            Some(held) => self.held.insert(register, held),
            None => self.held.remove(&register),
        };
    }
}

/// The family of which all packets of a table are (NFPROTO_).
pub(super) fn family(number: u8) -> Option<Family> {
    match number {
        NFPROTO_IPV4 => Some(Family::Ipv4),
        NFPROTO_IPV6 => Some(Family::Ipv6),
        _ => None,
    }
}

/// The number of the tables that see packets of one family.
pub(super) const fn number_of(family: Family) -> u8 {
    match family {
        Family::Ipv4 => NFPROTO_IPV4,
        Family::Ipv6 => NFPROTO_IPV6,
    }
}

/// Addresses in the network's header. Of one that is compared at whole bytes only those are loaded.
fn payload(family: Family, base: u32, offset: u32, length: u32) -> Option<Held> {
    if length == 0 || length > u32::from(family.bits() / 8) {
        return None;
    }
    match (family, base, offset) {
        (Family::Ipv4, NFT_PAYLOAD_NETWORK_HEADER, 12) | (Family::Ipv6, NFT_PAYLOAD_NETWORK_HEADER, 8) => {
            Some(Held::Source(family))
        }
        (Family::Ipv4, NFT_PAYLOAD_NETWORK_HEADER, 16) | (Family::Ipv6, NFT_PAYLOAD_NETWORK_HEADER, 24) => {
            Some(Held::Destination(family))
        }
        _ => None,
    }
}

fn meta(key: u32) -> Option<Held> {
    match key {
        NFT_META_IIFNAME => Some(Held::Iifname),
        NFT_META_OIFNAME => Some(Held::Oifname),
        NFT_META_NFPROTO => Some(Held::Family),
        _ => None,
    }
}

fn masked(held: Held, bits: u8) -> Option<Held> {
    match held {
        Held::Source(family) => Some(Held::Masked(family, true, bits)),
        Held::Destination(family) => Some(Held::Masked(family, false, bits)),
        _ => None,
    }
}

/// How many bits a mask has; None if they are not the first.
fn prefix(mask: &[u8]) -> Option<u8> {
    let ones: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
    let leading: u32 = mask.iter().take_while(|byte| **byte == 0xff).count() as u32 * 8
        + mask.iter().find(|byte| **byte != 0xff).map_or(0, |byte| byte.leading_ones());
    (ones == leading).then(|| u8::try_from(ones).ok()).flatten()
}

fn compared(held: Held, how: u32, value: &[u8]) -> Option<Test> {
    let wanted = match how {
        NFT_CMP_EQ => true,
        NFT_CMP_NEQ => false,
        _ => return None,
    };
    let whole = u8::try_from(value.len() * 8).ok()?;
    Some(match held {
        Held::Source(family) => Test::Source(range(family, value, whole)?, wanted),
        Held::Destination(family) => Test::Destination(range(family, value, whole)?, wanted),
        Held::Masked(family, true, bits) => Test::Source(range(family, value, bits)?, wanted),
        Held::Masked(family, false, bits) => Test::Destination(range(family, value, bits)?, wanted),
        Held::Iifname => Test::Iifname(name(value), wanted),
        Held::Oifname => Test::Oifname(name(value), wanted),
        Held::Family if wanted && value == [NFPROTO_IPV4] => Test::Family(Family::Ipv4),
        Held::Family if wanted && value == [NFPROTO_IPV6] => Test::Family(Family::Ipv6),
        Held::Family => return None,
    })
}

fn name(value: &[u8]) -> Vec<u8> {
    value.iter().copied().take_while(|byte| *byte != 0).collect()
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
    fn only_addresses_of_the_tables_family_are_taken_for_addresses() {
        let source = |family, offset, length| matches!(payload(family, NFT_PAYLOAD_NETWORK_HEADER, offset, length), Some(Held::Source(found)) if found == family);
        assert!(source(Family::Ipv4, 12, 4) && source(Family::Ipv4, 12, 2));
        assert!(source(Family::Ipv6, 8, 16));
        assert!(!source(Family::Ipv4, 8, 1), "the time to live");
        assert!(!source(Family::Ipv4, 12, 8), "both addresses at once");
        assert!(!source(Family::Ipv6, 12, 4));
        assert!(
            family(NFPROTO_INET).is_none() && family(NFPROTO_BRIDGE).is_none(),
            "not certain before it is compared"
        );
    }
}

//! Finds other programs' nftables rules that must see every forwarded packet: rate limits, quotas, queues, and matches that
//! count or sample packets. The flow cache would bypass them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::socket::Nftables;
use super::uapi::*;
use super::{elements, foreign};
use crate::KernelError;
use crate::wire::{self, Attributes, be_u32, find};

// From linux/netfilter.h and linux/netfilter/nf_tables.h.
const NFPROTO_NETDEV: u8 = 5;
const NFTA_SET_EXPR: u16 = 17;
const NFTA_SET_EXPRESSIONS: u16 = 18;
const NFTA_SET_OBJ_TYPE: u16 = 15;
const NFTA_DYNSET_EXPRESSIONS: u16 = 10;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_SET_NAME: u16 = 4;
const NFT_OBJECT_QUOTA: u32 = 2;
const NFT_OBJECT_LIMIT: u32 = 4;
/// `NFT_CT_PKTS`, `NFT_CT_BYTES` and `NFT_CT_AVGPKT`.
const CT_COUNTERS: [u32; 3] = [14, 15, 16];
const NFT_META_PRANDOM: u32 = 24;

/// A rule that needs every packet of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignLimit {
    family: &'static str,
    table: String,
    chain: String,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    RateLimit,
    Quota,
    Queue,
    Count,
    Sample,
}

/// The effect of an expression on the search.
enum Finding {
    Limit(Kind),
    Jump(String),
    /// A lookup in a set, whose elements may have limits.
    Set(String),
    /// A lookup in a verdict map, whose elements may jump to chains.
    VerdictMap(String),
}

/// Returns a limit that forwarded packets can reach, if there is one.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(crate) fn find_any(nft: &mut Nftables) -> Result<Option<ForeignLimit>, KernelError> {
    for (nfproto, family) in foreign::FAMILIES.into_iter().chain([(NFPROTO_NETDEV, "netdev")]) {
        let entry = |body: &[u8]| entry_chain(nfproto, body);
        let mut entries: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (table, chain) in
            nft.dump_nfproto(NFT_MSG_GETCHAIN, nfproto, &Attributes::default(), usize::MAX, entry)?
        {
            entries.entry(table).or_default().push(chain);
        }
        for (table, chains) in entries {
            if let Some((chain, kind)) = (Table { nft, nfproto, name: &table }).search(chains)? {
                return Ok(Some(ForeignLimit { family, table, chain, kind }));
            }
        }
    }
    Ok(None)
}

/// Returns the table and name of another program's base chain that every forwarded packet passes.
fn entry_chain(nfproto: u8, body: &[u8]) -> Option<(String, String)> {
    let hook = be_u32(find(find(body, NFTA_CHAIN_HOOK)?, NFTA_HOOK_HOOKNUM)?)?;
    // A bridged pod's routed packets pass the bridge's hooks `input` and `output`.
    let is_forwarding = matches!(nfproto, NFPROTO_NETDEV | NFPROTO_BRIDGE)
        || !matches!(hook, NF_INET_LOCAL_IN | NF_INET_LOCAL_OUT);
    // NAT chains see only the first packet of a connection, which is never cached.
    let is_filter = text(body, NFTA_CHAIN_TYPE)? != "nat";
    let table = text(body, NFTA_CHAIN_TABLE)
        .filter(|table| is_forwarding && is_filter && !foreign::is_own_table(table))?;
    Some((table.into(), text(body, NFTA_CHAIN_NAME)?.into()))
}

struct Table<'a> {
    nft: &'a mut Nftables,
    nfproto: u8,
    name: &'a str,
}

impl Table<'_> {
    /// Follows the jumps from the `pending` chains. Returns the first chain with a limit.
    fn search(&mut self, mut pending: Vec<String>) -> Result<Option<(String, Kind)>, KernelError> {
        let limited_set = |body: &[u8]| Some((text(body, NFTA_SET_NAME)?.to_owned(), limit_of_set(body)?));
        let sets: BTreeMap<String, Kind> =
            self.dump(NFT_MSG_GETSET, None, limited_set)?.into_iter().collect();
        let mut chains: BTreeMap<String, Vec<Finding>> = BTreeMap::new();
        for (chain, findings) in self.dump(NFT_MSG_GETRULE, None, findings_of_rule)? {
            chains.entry(chain).or_default().extend(findings);
        }
        // This spares reading the verdict maps of kube-proxy, which have an element for each Service.
        if sets.is_empty() && !chains.values().flatten().any(|finding| matches!(finding, Finding::Limit(_))) {
            return Ok(None);
        }
        let mut seen_maps = BTreeSet::new();
        while let Some(chain) = pending.pop() {
            for finding in chains.remove(&chain).unwrap_or_default() {
                match finding {
                    Finding::Limit(kind) => return Ok(Some((chain, kind))),
                    Finding::Set(set) | Finding::VerdictMap(set) if sets.contains_key(&set) => {
                        return Ok(sets.get(&set).map(|kind| (chain, *kind)));
                    }
                    Finding::Jump(target) => pending.push(target),
                    Finding::VerdictMap(map) if seen_maps.insert(map.clone()) => {
                        pending
                            .extend(self.dump(NFT_MSG_GETSETELEM, Some(&map), targets_of_elements)?.concat());
                    }
                    Finding::Set(_) | Finding::VerdictMap(_) => {}
                }
            }
        }
        Ok(None)
    }

    /// Dumps the table's sets or rules, or the elements of one set. The table's name is attribute 1 of each.
    fn dump<T>(
        &mut self,
        kind: u8,
        set: Option<&str>,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        let table = Attributes::default().text(NFTA_TABLE_NAME, self.name);
        let filter = set.into_iter().fold(table, |filter, set| filter.text(NFTA_SET_ELEM_LIST_SET, set));
        let of_table = |body: &[u8]| (text(body, NFTA_TABLE_NAME)? == self.name).then(|| read(body))?;
        self.nft.dump_nfproto(kind, self.nfproto, &filter, usize::MAX, of_table)
    }
}

fn findings_of_rule(body: &[u8]) -> Option<(String, Vec<Finding>)> {
    let expressions = wire::attributes(find(body, NFTA_RULE_EXPRESSIONS)?);
    let findings: Vec<Finding> = expressions.filter_map(|(_, expression)| finding(expression)).collect();
    Some((text(body, NFTA_RULE_CHAIN).filter(|_| !findings.is_empty())?.into(), findings))
}

fn finding(expression: &[u8]) -> Option<Finding> {
    let data = find(expression, NFTA_EXPR_DATA).unwrap_or_default();
    let set = |kind| text(data, kind).map(str::to_owned);
    let number = |kind| be_u32(find(data, kind)?);
    match text(expression, NFTA_EXPR_NAME)? {
        "limit" => Some(Finding::Limit(Kind::RateLimit)),
        "quota" => Some(Finding::Limit(Kind::Quota)),
        "queue" => Some(Finding::Limit(Kind::Queue)),
        "ct" => CT_COUNTERS.contains(&number(NFTA_CT_KEY)?).then_some(Finding::Limit(Kind::Count)),
        "numgen" => Some(Finding::Limit(Kind::Sample)),
        "meta" => (number(NFTA_META_KEY)? == NFT_META_PRANDOM).then_some(Finding::Limit(Kind::Sample)),
        // The extensions of iptables.
        "match" => match text(data, NFTA_MATCH_NAME)? {
            "limit" | "hashlimit" | "recent" | "rateest" => Some(Finding::Limit(Kind::RateLimit)),
            "quota" | "quota2" => Some(Finding::Limit(Kind::Quota)),
            "connbytes" => Some(Finding::Limit(Kind::Count)),
            "statistic" => Some(Finding::Limit(Kind::Sample)),
            _ => None,
        },
        "target" => (text(data, NFTA_TARGET_NAME)? == "NFQUEUE").then_some(Finding::Limit(Kind::Queue)),
        "objref" => match set(NFTA_OBJREF_SET_NAME) {
            Some(map) => Some(Finding::Set(map)),
            None => limit_of_object(find(data, NFTA_OBJREF_IMM_TYPE)?).map(Finding::Limit),
        },
        "dynset" => match nested_limit(data, NFTA_DYNSET_EXPR, NFTA_DYNSET_EXPRESSIONS) {
            Some(kind) => Some(Finding::Limit(kind)),
            None => set(NFTA_DYNSET_SET_NAME).map(Finding::Set),
        },
        "lookup" if find(data, NFTA_LOOKUP_DREG).and_then(be_u32) == Some(NFT_REG_VERDICT) => {
            set(NFTA_LOOKUP_SET).map(Finding::VerdictMap)
        }
        "lookup" => set(NFTA_LOOKUP_SET).map(Finding::Set),
        "immediate" => target_of_verdict(find(data, NFTA_IMMEDIATE_DATA)?).map(Finding::Jump),
        _ => None,
    }
}

fn limit_of_set(body: &[u8]) -> Option<Kind> {
    let of_objects = || limit_of_object(find(body, NFTA_SET_OBJ_TYPE)?);
    nested_limit(body, NFTA_SET_EXPR, NFTA_SET_EXPRESSIONS).or_else(of_objects)
}

fn limit_of_object(object_type: &[u8]) -> Option<Kind> {
    match be_u32(object_type)? {
        NFT_OBJECT_LIMIT => Some(Kind::RateLimit),
        NFT_OBJECT_QUOTA => Some(Kind::Quota),
        _ => None,
    }
}

/// Returns the limit among the expressions that a set gives each element. They are in the attribute `one` or `list`.
fn nested_limit(body: &[u8], one: u16, list: u16) -> Option<Kind> {
    let listed = wire::attributes(find(body, list).unwrap_or_default()).map(|(_, expression)| expression);
    find(body, one).into_iter().chain(listed).find_map(|expression| match finding(expression)? {
        Finding::Limit(kind) => Some(kind),
        _ => None,
    })
}

fn targets_of_elements(body: &[u8]) -> Option<Vec<String>> {
    let (_, list) = elements::parse_list(body)?;
    Some(list.filter_map(|element| target_of_verdict(find(element, NFTA_SET_ELEM_DATA)?)).collect())
}

fn target_of_verdict(data: &[u8]) -> Option<String> {
    text(find(data, NFTA_DATA_VERDICT)?, NFTA_VERDICT_CHAIN).map(str::to_owned)
}

fn text(body: &[u8], kind: u16) -> Option<&str> {
    wire::text(find(body, kind)?)
}

impl fmt::Display for ForeignLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ForeignLimit { family, table, chain, kind } = self;
        let kind = match kind {
            Kind::RateLimit => "a rate limit",
            Kind::Quota => "a quota",
            Kind::Queue => "a queue to userspace",
            Kind::Count => "a match on a connection's bytes or packets",
            Kind::Sample => "a match that samples packets",
        };
        write!(f, "chain {chain} of table {family} {table} has {kind}, which cached packets would bypass")
    }
}

//! Reads the chains and sets of another program's table that packets can reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use netlink_packet_core::NLM_F_ACK;
use tartan_dataplane::cacheable::{Expression, SetSummary, TableReader, Verdict};

use super::super::elements;
use super::super::encode::in_table;
use super::super::socket::{Nftables, table_of};
use super::super::uapi::*;
use super::expressions::{self, Data};
use crate::KernelError;
use crate::wire::{self, find};

const NFTA_CHAIN_HANDLE: u16 = 2;
const NFTA_SET_EXPR: u16 = 17;
const NFTA_SET_EXPRESSIONS: u16 = 18;
const NFTA_SET_ELEM_EXPRESSIONS: u16 = 11;

/// The parts of a table that have been read.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) chains: BTreeMap<String, Arc<[Vec<Expression>]>>,
    /// The names of the chains by their handles. The report of a renamed chain has only its handle and its new name.
    names: BTreeMap<u64, String>,
    pub(super) sets: BTreeMap<String, Arc<SetSummary>>,
}

impl Contents {
    /// Forgets the chain of a notification. Returns true if it had been read.
    pub(super) fn remove_chain(&mut self, chain: &[u8]) -> bool {
        if let Some(handle) = handle_of(chain) {
            self.names.remove(&handle);
        }
        self.chains.remove(Data(chain).text(NFTA_CHAIN_NAME).unwrap_or_default()).is_some()
    }

    /// Returns true if a notification gives a chain that has been read another name.
    pub(super) fn is_renamed(&self, chain: &[u8]) -> bool {
        let known = handle_of(chain).and_then(|handle| self.names.get(&handle));
        known.is_some_and(|name| Data(chain).text(NFTA_CHAIN_NAME) != Some(name))
    }
}

fn handle_of(chain: &[u8]) -> Option<u64> {
    find(chain, NFTA_CHAIN_HANDLE).and_then(wire::be_u64)
}

pub(super) struct Reader<'a> {
    pub(super) nft: &'a mut Nftables,
    /// The `NFPROTO_*` number of the table's family.
    pub(super) family: u8,
    pub(super) table: &'a str,
    pub(super) contents: &'a mut Contents,
}

impl TableReader for Reader<'_> {
    type Error = KernelError;

    fn chain(&mut self, name: &str) -> Result<Arc<[Vec<Expression>]>, KernelError> {
        if let Some(rules) = self.contents.chains.get(name) {
            return Ok(Arc::clone(rules));
        }
        let kind = message_type(NFNL_SUBSYS_NFTABLES, NFT_MSG_GETCHAIN);
        let request = in_table(self.table).text(NFTA_CHAIN_NAME, name);
        let found = self.nft.query(kind, NLM_F_ACK, self.family, &request, 1, &mut handle_of)?;
        let handle = found.and_then(|mut found| found.pop()).ok_or(KernelError::DumpInterrupted)?;
        self.contents.names.insert(handle, name.into());
        let request = in_table(self.table).text(NFTA_RULE_CHAIN, name);
        let rules = self.nft.dump_nfproto(NFT_MSG_GETRULE, self.family, &request, usize::MAX, |body| {
            let is_wanted =
                table_of(body) == Some(self.table) && Data(body).text(NFTA_RULE_CHAIN) == Some(name);
            let list = wire::attributes(find(body, NFTA_RULE_EXPRESSIONS).filter(|_| is_wanted)?);
            Some(list.flat_map(|(_, expression)| expressions::decode(expression)).collect())
        })?;
        Ok(Arc::clone(self.contents.chains.entry(name.into()).or_insert(rules.into())))
    }

    fn set(&mut self, name: &str) -> Result<Arc<SetSummary>, KernelError> {
        if let Some(set) = self.contents.sets.get(name) {
            return Ok(Arc::clone(set));
        }
        let set = self.read_set(name)?;
        Ok(Arc::clone(self.contents.sets.entry(name.into()).or_insert(set.into())))
    }
}

impl Reader<'_> {
    fn read_set(&mut self, name: &str) -> Result<SetSummary, KernelError> {
        // The name is attribute 2 of both a set and a list of its elements.
        let request = in_table(self.table).text(NFTA_SET_NAME, name);
        let kind = message_type(NFNL_SUBSYS_NFTABLES, NFT_MSG_GETSET);
        let found =
            self.nft.query(kind, NLM_F_ACK, self.family, &request, 1, &mut |body| Some(body.to_vec()))?;
        let body = found.and_then(|mut found| found.pop()).ok_or(KernelError::DumpInterrupted)?;
        let definition = Data(&body);
        let flags = definition.number(NFTA_SET_FLAGS).unwrap_or(0);
        let is_verdict_map = definition.number(NFTA_SET_DATA_TYPE) == Some(NFT_DATA_VERDICT);
        let is_fixed = flags & NFT_SET_ANONYMOUS != 0;
        let mut set = SetSummary {
            key_length: definition.number(NFTA_SET_KEY_LEN).unwrap_or(0) as usize,
            value_length: definition.number(NFTA_SET_DATA_LEN).unwrap_or(0) as usize,
            members: (is_fixed && flags & NFT_SET_INTERVAL == 0).then(Vec::new),
            verdicts: None,
            is_volatile: flags & (NFT_SET_TIMEOUT | NFT_SET_EVAL) != 0
                || has_state(&body, NFTA_SET_EXPR, NFTA_SET_EXPRESSIONS),
        };
        let mut verdicts = BTreeSet::new();
        if is_verdict_map && !is_fixed {
            // Elements with these verdicts can then come and go without another inspection.
            verdicts.extend([Verdict::Continue, Verdict::Accept, Verdict::Drop, Verdict::Return]);
        }
        self.nft.dump_nfproto(NFT_MSG_GETSETELEM, self.family, &request, 0, |body| {
            for element in elements::parse_list(body)?.1 {
                let (key, verdict) = (Data(element).value(NFTA_SET_ELEM_KEY), verdict_of(element));
                set.is_volatile |= is_volatile(element);
                match (key, &mut set.members) {
                    (Some(key), Some(members)) => members.push((key, verdict.clone())),
                    // An element without a key matches everything else.
                    _ => set.members = None,
                }
                verdicts.extend(verdict);
            }
            None::<()>
        })?;
        set.verdicts = is_verdict_map.then(|| verdicts.into_iter().collect());
        Ok(set)
    }
}

pub(super) fn verdict_of(element: &[u8]) -> Option<Verdict> {
    expressions::verdict(find(element, NFTA_SET_ELEM_DATA)?)
}

/// Returns true if a set element has a limit or a quota, or a verdict that is not known.
pub(super) fn is_volatile(element: &[u8]) -> bool {
    let has_verdict =
        find(element, NFTA_SET_ELEM_DATA).is_some_and(|data| find(data, NFTA_DATA_VERDICT).is_some());
    has_state(element, NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_EXPRESSIONS)
        || (has_verdict && verdict_of(element).is_none())
}

/// Returns true if the attribute `one` or `list` has an expression that does more than observe packets.
fn has_state(body: &[u8], one: u16, list: u16) -> bool {
    let listed = wire::attributes(find(body, list).unwrap_or_default()).map(|(_, expression)| expression);
    find(body, one).into_iter().chain(listed).any(|expression| !expressions::decode(expression).is_empty())
}

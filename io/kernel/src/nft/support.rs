//! Finds the kernel option that a rejected table needs.

use std::collections::{BTreeMap, BTreeSet};

use netlink_packet_core::NLM_F_CREATE;
use tartan_dataplane::StepError;
use tartan_dataplane::nftables::{Chain, Hook, Statement, TableFamily, TableId};

use super::encode::{expressions, in_table};
use super::socket::{Batch, Nftables};
use super::uapi::*;
use super::writer::first_error;
use crate::wire::{self, Attributes};

const PROBE: &str = "tartan-probe";
/// The expressions that a kernel with nftables may lack.
const OPTIONS: [(&str, &str); 10] = [
    ("counter", "CONFIG_NFT_COUNTER"),
    ("ct", "CONFIG_NFT_CT"),
    ("fib", "CONFIG_NFT_FIB_INET"),
    ("limit", "CONFIG_NFT_LIMIT"),
    ("log", "CONFIG_NFT_LOG"),
    ("masq", "CONFIG_NFT_MASQ"),
    ("nat", "CONFIG_NFT_NAT"),
    ("numgen", "CONFIG_NFT_NUMGEN"),
    ("redir", "CONFIG_NFT_REDIR"),
    ("reject", "CONFIG_NFT_REJECT"),
];

/// Returns an error if the kernel lacks a table family, or an expression that the chains use.
pub(super) fn missing(nft: &mut Nftables, family: TableFamily, chains: &[Chain]) -> Option<StepError> {
    if let Some(errno) = probe(nft, family, Vec::new()) {
        let is_missing = matches!(errno, libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::ENOENT);
        return is_missing.then_some(StepError::NoTableFamily(family));
    }
    let mut used = BTreeSet::new();
    let mut features = BTreeMap::new();
    for statement in chains.iter().flat_map(|chain| &chain.rules).flatten() {
        match statement {
            Statement::Label(_) => features.insert("CONFIG_NF_CONNTRACK_LABELS", statement),
            Statement::KeepTracked => features.insert("CONFIG_NF_CONNTRACK_ZONES", statement),
            _ => None,
        };
        for expression in expressions(statement, 0) {
            let name = wire::find(expression.as_bytes(), NFTA_EXPR_NAME).and_then(wire::text);
            used.extend(OPTIONS.into_iter().find(|(optional, _)| name == Some(optional)));
        }
    }
    // An expression that the kernel has is accepted, or rejected with another error because it lacks its attributes.
    let bare = |name: &str| vec![Attributes::default().text(NFTA_EXPR_NAME, name)];
    used.retain(|(name, _)| probe(nft, family, bare(name)) == Some(libc::ENOENT));
    features.retain(|_, statement| probe(nft, family, expressions(statement, 0)) == Some(libc::EOPNOTSUPP));
    let options: Vec<&str> = used.into_iter().map(|(_, option)| option).chain(features.into_keys()).collect();
    (!options.is_empty()).then(|| StepError::NoKernelOptions(options.join(", ")))
}

/// Creates and deletes a table in one transaction, and returns the error number.
fn probe(nft: &mut Nftables, family: TableFamily, rule: Vec<Attributes>) -> Option<i32> {
    let mut batch = Batch::default();
    batch.add_table(family, PROBE, 0);
    batch.empty_chain(TableId { family, name: PROBE }, &Chain::filter(PROBE, Hook::Input, 0, Vec::new()));
    if !rule.is_empty() {
        let list = rule.into_iter().fold(Attributes::default(), |list, one| list.nested(NFTA_LIST_ELEM, one));
        let rule = in_table(PROBE).text(NFTA_RULE_CHAIN, PROBE).nested(NFTA_RULE_EXPRESSIONS, list);
        batch.push(NFT_MSG_NEWRULE, family, NLM_F_CREATE, rule);
    }
    batch.delete_table(family, PROBE);
    Some(first_error(nft.commit(&batch).err()?).errno)
}

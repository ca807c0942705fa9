//! Maintains Tartan's rule in Docker's table.
//!
//! Docker drops forwarded packets unless its own table accepts them, and no other table can override a drop. Tartan's rule
//! accepts the packets that Tartan has marked. It follows Docker's own rules in `FORWARD`, so every rule that applies to
//! Docker's containers applies first.
//!
//! The rule is encoded the way `iptables-nft` encodes rules, so that `iptables -S` can list it.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use tartan_dataplane::firewall::{DOCKER_USER, ForeignRule, is_docker_chain};
use tartan_dataplane::nftables::Verdict;
use tartan_model::Family;

use super::encode::{counter, expression, verdict};
use super::socket::{self, Batch, Nftables};
use super::uapi::*;
use super::writer::{first_error, read_error};
use super::{foreign, xtables};
use crate::rtnl::Message;
use crate::wire::{self, Attributes};
use crate::{KernelError, Refused};

/// Docker's table. The name is the same for IPv4 and IPv6.
const TABLE: &str = "filter";
/// The base chain that jumps to `DOCKER-USER`.
const FORWARD: &str = "FORWARD";
/// The table of Docker's nftables backend, from Docker 29 on.
const NFTABLES_BACKEND: &str = "docker-bridges";
const COMMENT: &str = "tartan";

/// For IPv4 and for IPv6, whether Tartan's rule is in its place. `None` means that `DOCKER-USER` does not exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UserChains([Option<bool>; 2]);

impl UserChains {
    /// Checks whether the chains exist and contain the rule.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(super) fn read(nft: &mut Nftables) -> Result<UserChains, KernelError> {
        let mut chains = UserChains::default();
        for (is_in_place, family) in chains.0.iter_mut().zip(Family::ALL) {
            if has_chain(nft, family, DOCKER_USER)? {
                *is_in_place = Some(corrections(nft, family)?.is_empty());
            }
        }
        Ok(chains)
    }

    /// Returns true if `DOCKER-USER` exists for at least one address family.
    pub(super) fn exist(self) -> bool {
        self.0.iter().any(Option::is_some)
    }

    /// Puts the rule in its place, and returns the new state. If the kernel rejects the rule, it is not retried until the
    /// ruleset is written again.
    pub(super) fn accept_pods(mut self, nft: &mut Nftables) -> UserChains {
        for (is_in_place, family) in self.0.iter_mut().zip(Family::ALL) {
            if *is_in_place != Some(false) {
                continue;
            }
            match correct(nft, family) {
                Ok(()) => {
                    tracing::info!("made Docker's firewall accept {family} pod traffic");
                    *is_in_place = Some(true);
                }
                Err(refused) => {
                    tracing::warn!("cannot make Docker's firewall accept {family} pod traffic: {refused}")
                }
            }
        }
        self
    }
}

fn correct(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    /// Docker may delete the rule that marks the position, just after it was read.
    const RETRIES: usize = 4;
    let mut attempt = || {
        let batch = corrections(nft, family).map_err(|error| read_error(&error))?;
        nft.commit(&batch).map_err(first_error)
    };
    for _ in 0..RETRIES {
        if attempt().is_ok() {
            return Ok(());
        }
    }
    attempt()
}

/// Returns the changes that put Tartan's rule in its place, and remove it from all others.
fn corrections(nft: &mut Nftables, family: Family) -> Result<Batch, KernelError> {
    let user = read_chain(nft, family, DOCKER_USER)?;
    let forward = read_chain(nft, family, FORWARD)?;
    let nfproto = foreign::nfproto_of(family);
    let mut batch = Batch::default();
    // A copy in `DOCKER-USER`, from a saved ruleset or an earlier release, would bypass the rules after it.
    delete_copies(&mut batch, family, DOCKER_USER, &user);
    // Until Docker has linked `DOCKER-USER`, the rules in it are not in force, so pods must not be accepted yet.
    let is_linked = forward.iter().any(|listed| listed.rule.target() == Some(DOCKER_USER));
    let last_of_docker = forward.iter().rposition(|listed| listed.rule.target().is_some_and(is_docker_chain));
    if let Some(position) = last_of_docker
        && is_linked
        && let (before, [anchor, after @ ..]) = forward.split_at(position)
    {
        delete_copies(&mut batch, family, FORWARD, before);
        if !has_copy(after) {
            let rule = rule().bytes(NFTA_RULE_POSITION, &anchor.handle);
            batch.push_nfproto(NFT_MSG_NEWRULE, nfproto, NLM_F_CREATE | NLM_F_APPEND, rule);
        }
    }
    Ok(batch)
}

fn has_chain(nft: &mut Nftables, family: Family, chain: &str) -> Result<bool, KernelError> {
    let named = Attributes::default().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, chain);
    nft.exists(NFT_MSG_GETCHAIN, foreign::nfproto_of(family), &named)
}

/// Returns true if Docker uses its nftables backend. A `DOCKER-USER` chain is then a leftover.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(super) fn uses_nftables(nft: &mut Nftables) -> Result<bool, KernelError> {
    let named = Attributes::default().text(NFTA_TABLE_NAME, NFTABLES_BACKEND);
    Ok(nft.exists(NFT_MSG_GETTABLE, NFPROTO_IPV4, &named)?
        || nft.exists(NFT_MSG_GETTABLE, NFPROTO_IPV6, &named)?)
}

/// Returns true if Docker filters this address family, that is, if both `DOCKER-USER` and `FORWARD` exist.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(super) fn is_filtering(nft: &mut Nftables, family: Family) -> Result<bool, KernelError> {
    Ok(has_chain(nft, family, DOCKER_USER)? && has_chain(nft, family, FORWARD)?)
}

/// Sets the default policy of the `FORWARD` chain to DROP.
///
/// # Errors
/// Fails if the kernel rejects the change.
pub(super) fn drop_by_default(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    let mut batch = Batch::default();
    let chain = Attributes::default()
        .text(NFTA_CHAIN_TABLE, TABLE)
        .text(NFTA_CHAIN_NAME, FORWARD)
        .number(NFTA_CHAIN_POLICY, NF_DROP.cast_unsigned());
    batch.push_nfproto(NFT_MSG_NEWCHAIN, foreign::nfproto_of(family), 0, chain);
    nft.commit(&batch).map_err(first_error)
}

/// Returns the chain of this address family that contains Tartan's rule.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(crate) fn chain_with_rule(
    nft: &mut Nftables,
    family: Family,
) -> Result<Option<&'static str>, KernelError> {
    for chain in [DOCKER_USER, FORWARD] {
        if has_copy(&read_chain(nft, family, chain)?) {
            return Ok(Some(chain));
        }
    }
    Ok(None)
}

/// Removes all copies of Tartan's rule for this address family.
///
/// # Errors
/// Fails if nftables cannot be read, or if the kernel rejects the change.
pub(crate) fn remove(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    let mut batch = Batch::default();
    for chain in [DOCKER_USER, FORWARD] {
        let rules = read_chain(nft, family, chain).map_err(|error| read_error(&error))?;
        delete_copies(&mut batch, family, chain, &rules);
    }
    nft.commit(&batch).map_err(first_error)
}

/// Returns a description of the rule's location, for messages to the user.
pub(crate) fn describe_rule(family: Family, chain: &str) -> String {
    let family = if family == Family::Ipv4 { "ip" } else { "ip6" };
    format!("rule in chain {chain} of table {family} {TABLE}")
}

/// Returns true if a notification reports a change to `DOCKER-USER` or `FORWARD`, to one of their rules, or to the table of the
/// nftables backend.
pub(super) fn affects_docker_chains(message: &Message<'_>) -> bool {
    let attribute = match socket::kind_of(message) {
        Some(NFT_MSG_NEWTABLE | NFT_MSG_DELTABLE) => {
            return socket::body(message).and_then(socket::table_of) == Some(NFTABLES_BACKEND);
        }
        Some(NFT_MSG_NEWCHAIN | NFT_MSG_DELCHAIN) => NFTA_CHAIN_NAME,
        Some(NFT_MSG_NEWRULE | NFT_MSG_DELRULE) => NFTA_RULE_CHAIN,
        _ => return false,
    };
    let names_chain = |body: &[u8]| matches!(text(body, attribute), Some(DOCKER_USER | FORWARD));
    foreign::family(message.byte(0)).is_some()
        && socket::body(message).is_some_and(|body| names_chain(body) && is_in_table(body))
}

struct ListedRule {
    handle: Vec<u8>,
    rule: ForeignRule,
}

fn read_chain(nft: &mut Nftables, family: Family, chain: &str) -> Result<Vec<ListedRule>, KernelError> {
    let nfproto = foreign::nfproto_of(family);
    nft.dump_nfproto(NFT_MSG_GETRULE, nfproto, &in_chain(chain), usize::MAX, |body| {
        if text(body, NFTA_RULE_CHAIN) != Some(chain) || !is_in_table(body) {
            return None;
        }
        let (_, _, rule) = foreign::rule(nfproto, body)?;
        Some(ListedRule { handle: wire::find(body, NFTA_RULE_HANDLE)?.to_vec(), rule })
    })
}

/// Recognizes Tartan's rule by its mark, because the comment does not survive `nft list ruleset` and `nft -f`.
fn has_copy(rules: &[ListedRule]) -> bool {
    rules.iter().any(|listed| listed.rule.accepts_pods())
}

fn delete_copies(batch: &mut Batch, family: Family, chain: &str, rules: &[ListedRule]) {
    for listed in rules.iter().filter(|listed| listed.rule.accepts_pods()) {
        let attributes = in_chain(chain).bytes(NFTA_RULE_HANDLE, &listed.handle);
        batch.push_nfproto(NFT_MSG_DELRULE, foreign::nfproto_of(family), 0, attributes);
    }
}

fn in_chain(chain: &str) -> Attributes {
    Attributes::default().text(NFTA_RULE_TABLE, TABLE).text(NFTA_RULE_CHAIN, chain)
}

fn is_in_table(body: &[u8]) -> bool {
    text(body, NFTA_TABLE_NAME) == Some(TABLE)
}

fn text(body: &[u8], kind: u16) -> Option<&str> {
    wire::text(wire::find(body, kind)?)
}

/// Encodes the iptables rule `-m mark --mark 0x2000000/0x2000000 -m comment --comment tartan -j ACCEPT`.
fn rule() -> Attributes {
    let mark = xtables::pod_mark();
    let mut comment = COMMENT.as_bytes().to_vec();
    comment.resize(XT_MAX_COMMENT_LEN, 0);
    let expressions =
        [xt_match("mark", 1, &mark), xt_match("comment", 0, &comment), counter(), verdict(&Verdict::Accept)];
    let list =
        expressions.into_iter().fold(Attributes::default(), |list, one| list.nested(NFTA_LIST_ELEM, one));
    in_chain(FORWARD).nested(NFTA_RULE_EXPRESSIONS, list)
}

/// Encodes an iptables (x_tables) match. `info` is the C struct with the match's parameters.
fn xt_match(name: &str, revision: u32, info: &[u8]) -> Attributes {
    expression(
        "match",
        Attributes::default()
            .text(NFTA_MATCH_NAME, name)
            .number(NFTA_MATCH_REV, revision)
            .bytes(NFTA_MATCH_INFO, info),
    )
}

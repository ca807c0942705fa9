//! Maintains Tartan's rule in Docker's `DOCKER-USER` chain.
//!
//! Docker drops forwarded packets unless its own table accepts them, and no other table can override a drop. Tartan's
//! rule accepts packets with the mark [`PASSING`]. It is encoded the way `iptables-nft` encodes
//! rules, so that `iptables -S` can list it.

use netlink_packet_core::NLM_F_CREATE;
use tartan_dataplane::nftables::Verdict;
use tartan_dataplane::reserved::mark::PASSING;
use tartan_model::Family;

use super::encode::{counter, expression, verdict};
use super::foreign;
use super::socket::{self, Batch, Nftables};
use super::uapi::*;
use super::writer::{first_error, read_error};
use crate::rtnl::Message;
use crate::wire::{self, Attributes};
use crate::{KernelError, Refused};

/// Docker's table and its chain for user rules. The names are the same for IPv4 and IPv6.
const TABLE: &str = "filter";
const CHAIN: &str = "DOCKER-USER";
/// The base chain that jumps to `DOCKER-USER`.
const FORWARD: &str = "FORWARD";
/// The comment that identifies Tartan's rule, even after `iptables-restore` has re-encoded the rule.
const COMMENT: &str = "tartan";

/// For IPv4 and for IPv6, whether `DOCKER-USER` contains Tartan's rule. `None` means that the chain does not exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UserChains([Option<bool>; 2]);

impl UserChains {
    /// Checks whether the chains exist and contain the rule.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(super) fn read(nft: &mut Nftables) -> Result<UserChains, KernelError> {
        let mut chains = UserChains::default();
        for (has_rule, family) in chains.0.iter_mut().zip(Family::ALL) {
            let named = Attributes::default().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, CHAIN);
            if nft.exists(NFT_MSG_GETCHAIN, foreign::nfproto_of(family), &named)? {
                *has_rule = Some(rule_exists(nft, family)?);
            }
        }
        Ok(chains)
    }

    /// Returns true if `DOCKER-USER` exists for at least one address family.
    pub(super) fn exist(self) -> bool {
        self.0.iter().any(Option::is_some)
    }

    /// Inserts the rule at the top of each chain that lacks it, and returns the new state. Users may later insert their
    /// own rules above it. If the kernel rejects the rule, it is not retried until the chain changes.
    pub(super) fn accept_pods(self, nft: &mut Nftables) -> UserChains {
        let mut chains = self;
        for (has_rule, family) in chains.0.iter_mut().zip(Family::ALL) {
            if *has_rule != Some(false) {
                continue;
            }
            let mut batch = Batch::default();
            batch.push_nfproto(NFT_MSG_NEWRULE, foreign::nfproto_of(family), NLM_F_CREATE, rule());
            match nft.commit(&batch).map_err(first_error) {
                Ok(()) => *has_rule = Some(true),
                Err(refused) => {
                    tracing::warn!("cannot add a rule to {CHAIN} to accept {family} pod traffic: {refused}");
                }
            }
        }
        chains
    }
}

/// Returns true if Docker filters this address family, that is, if both `DOCKER-USER` and `FORWARD` exist.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(super) fn is_filtering(nft: &mut Nftables, family: Family) -> Result<bool, KernelError> {
    let mut has = |chain| {
        nft.exists(
            NFT_MSG_GETCHAIN,
            foreign::nfproto_of(family),
            &Attributes::default().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, chain),
        )
    };
    Ok(has(CHAIN)? && has(FORWARD)?)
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

/// Returns true if the `DOCKER-USER` chain of this address family contains Tartan's rule.
///
/// # Errors
/// Fails if nftables cannot be read.
pub(crate) fn rule_exists(nft: &mut Nftables, family: Family) -> Result<bool, KernelError> {
    Ok(!handles(nft, family)?.is_empty())
}

/// Removes all copies of Tartan's rule from the `DOCKER-USER` chain of this address family.
///
/// # Errors
/// Fails if nftables cannot be read, or if the kernel rejects the change.
pub(crate) fn remove(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    let mut batch = Batch::default();
    for handle in handles(nft, family).map_err(|error| read_error(&error))? {
        let attributes = in_chain().bytes(NFTA_RULE_HANDLE, &handle);
        batch.push_nfproto(NFT_MSG_DELRULE, foreign::nfproto_of(family), 0, attributes);
    }
    nft.commit(&batch).map_err(first_error)
}

/// Returns a description of the rule's location, for messages to the user.
pub(crate) fn describe_rule(family: Family) -> String {
    let family = if family == Family::Ipv4 { "ip" } else { "ip6" };
    format!("rule in chain {CHAIN} of table {family} {TABLE}")
}

/// Returns true if a notification reports a change to `DOCKER-USER`, to one of its rules, or to the `FORWARD` chain.
pub(super) fn affects_docker_chains(message: &Message<'_>) -> bool {
    let (attribute, chains): (u16, &[&str]) = match socket::kind_of(message) {
        Some(NFT_MSG_NEWCHAIN | NFT_MSG_DELCHAIN) => (NFTA_CHAIN_NAME, &[CHAIN, FORWARD]),
        Some(NFT_MSG_NEWRULE | NFT_MSG_DELRULE) => (NFTA_RULE_CHAIN, &[CHAIN]),
        _ => return false,
    };
    let names_chain = |body: &[u8]| text(body, attribute).is_some_and(|chain| chains.contains(&chain));
    foreign::family(message.byte(0)).is_some()
        && socket::body(message).is_some_and(|body| names_chain(body) && is_in_table(body))
}

/// Returns true if a dumped rule is Tartan's: it is in `DOCKER-USER` and has Tartan's comment.
pub(super) fn is_ours(rule: &[u8]) -> bool {
    // A table may have tens of thousands of rules, so check the chain name before parsing the expressions.
    let is_in_chain = text(rule, NFTA_RULE_CHAIN) == Some(CHAIN) && is_in_table(rule);
    is_in_chain
        && wire::attributes(wire::find(rule, NFTA_RULE_EXPRESSIONS).unwrap_or_default()).any(|(_, one)| {
            let data = wire::find(one, NFTA_EXPR_DATA).unwrap_or_default();
            text(one, NFTA_EXPR_NAME) == Some("match")
                && text(data, NFTA_MATCH_NAME) == Some("comment")
                && text(data, NFTA_MATCH_INFO) == Some(COMMENT)
        })
}

/// Returns the handles of all copies of Tartan's rule in the chain.
fn handles(nft: &mut Nftables, family: Family) -> Result<Vec<Vec<u8>>, KernelError> {
    nft.dump_nfproto(NFT_MSG_GETRULE, foreign::nfproto_of(family), &in_chain(), usize::MAX, |rule| {
        wire::find(rule, NFTA_RULE_HANDLE).filter(|_| is_ours(rule)).map(<[u8]>::to_vec)
    })
}

fn in_chain() -> Attributes {
    Attributes::default().text(NFTA_RULE_TABLE, TABLE).text(NFTA_RULE_CHAIN, CHAIN)
}

fn is_in_table(body: &[u8]) -> bool {
    text(body, NFTA_TABLE_NAME) == Some(TABLE)
}

fn text(body: &[u8], kind: u16) -> Option<&str> {
    wire::text(wire::find(body, kind)?)
}

/// Encodes the iptables rule `-m mark --mark 0x2000000/0x2000000 -m comment --comment tartan -j ACCEPT`.
fn rule() -> Attributes {
    // `struct xt_mark_mtinfo1`: mark, mask and invert flag, padded to the alignment of x_tables.
    let bits = PASSING.to_ne_bytes();
    let mark = [bits, bits, [0; 4], [0; 4]].concat();
    let mut comment = COMMENT.as_bytes().to_vec();
    comment.resize(XT_MAX_COMMENT_LEN, 0);
    let expressions =
        [xt_match("mark", 1, &mark), xt_match("comment", 0, &comment), counter(), verdict(&Verdict::Accept)];
    let list =
        expressions.into_iter().fold(Attributes::default(), |list, one| list.nested(NFTA_LIST_ELEM, one));
    in_chain().nested(NFTA_RULE_EXPRESSIONS, list)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_is_recognized_by_chain_and_comment() {
        assert!(is_ours(rule().as_bytes()));
        let expressions = |comment: &[u8]| {
            let list = Attributes::default().nested(NFTA_LIST_ELEM, xt_match("comment", 0, comment));
            Attributes::default().nested(NFTA_RULE_EXPRESSIONS, list)
        };
        let elsewhere = Attributes::default().text(NFTA_RULE_TABLE, TABLE).text(NFTA_RULE_CHAIN, "FORWARD");
        for (place, comment, is) in [
            (in_chain(), COMMENT, true),
            (in_chain(), "tartan and others", false),
            (in_chain(), "", false),
            (elsewhere, COMMENT, false),
        ] {
            let mut text = comment.as_bytes().to_vec();
            text.resize(XT_MAX_COMMENT_LEN, 0);
            let rule = [place.as_bytes(), expressions(&text).as_bytes()].concat();
            assert_eq!(is_ours(&rule), is, "{comment:?}");
        }
    }
}

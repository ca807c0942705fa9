//! Keeps Tartan's rule in Docker's chain for the rules of users.
//!
//! Docker drops forwarded packets unless its table accepts them, and no other table can overrule that. The rule accepts packets
//! with the mark [`tartan_dataplane::PASSING`]. It is encoded as `iptables-nft` does it, so that `iptables -S` can list it.

use netlink_packet_core::NLM_F_CREATE;
use tartan_dataplane::PASSING;
use tartan_model::Family;

use super::encode::{counter, expression, verdict};
use super::foreign;
use super::ruleset::{first, garbled};
use super::socket::{self, Batch, Nftables};
use super::uapi::*;
use crate::rtnl::Message;
use crate::wire::{self, Attributes};
use crate::{KernelError, Refused};

/// The table and the chain, which have these names in both families.
const TABLE: &str = "filter";
const CHAIN: &str = "DOCKER-USER";
/// The chain that jumps there.
const FORWARD: &str = "FORWARD";
/// Identifies the rule, also after `iptables-restore` has encoded it in another way.
const COMMENT: &str = "tartan";

/// Says whether the rule is in the chain of IPv4 and in that of IPv6; None where there is no such chain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UserChains([Option<bool>; 2]);

impl UserChains {
    /// Looks for the chains and for the rule.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub(super) fn read(nft: &mut Nftables) -> Result<UserChains, KernelError> {
        let mut chains = UserChains::default();
        for (has_rule, family) in chains.0.iter_mut().zip(Family::ALL) {
            let named = Attributes::default().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, CHAIN);
            if nft.has(NFT_MSG_GETCHAIN, foreign::number_of(family), &named)? {
                *has_rule = Some(accepts(nft, family)?);
            }
        }
        Ok(chains)
    }

    /// Whether there is one of them.
    pub(super) fn exist(self) -> bool {
        self.0.iter().any(Option::is_some)
    }

    /// Inserts the rule at the beginning of chains that lack it; users may insert theirs before it. Returns the new state. A chain
    /// that refuses the rule is left alone until it changes.
    pub(super) fn accept_pods(self, nft: &mut Nftables) -> UserChains {
        let mut chains = self;
        for (has_rule, family) in chains.0.iter_mut().zip(Family::ALL) {
            if *has_rule != Some(false) {
                continue;
            }
            let mut batch = Batch::default();
            batch.push_number(NFT_MSG_NEWRULE, foreign::number_of(family), NLM_F_CREATE, rule());
            match nft.commit(&batch).map_err(first) {
                Ok(()) => *has_rule = Some(true),
                Err(refused) => {
                    tracing::warn!("{CHAIN} refuses the rule that accepts {family} of pods: {refused}");
                }
            }
        }
        chains
    }
}

/// Whether Docker filters a family, and its chain `FORWARD` is there to get a policy.
///
/// # Errors
/// When the kernel cannot be read.
pub(super) fn filters(nft: &mut Nftables, family: Family) -> Result<bool, KernelError> {
    let mut has = |chain| {
        nft.has(
            NFT_MSG_GETCHAIN,
            foreign::number_of(family),
            &Attributes::default().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, chain),
        )
    };
    Ok(has(CHAIN)? && has(FORWARD)?)
}

/// Sets the policy of `FORWARD` to DROP.
///
/// # Errors
/// When the kernel refuses.
pub(super) fn drop_by_default(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    let mut batch = Batch::default();
    let chain = Attributes::default()
        .text(NFTA_CHAIN_TABLE, TABLE)
        .text(NFTA_CHAIN_NAME, FORWARD)
        .number(NFTA_CHAIN_POLICY, NF_DROP.cast_unsigned());
    batch.push_number(NFT_MSG_NEWCHAIN, foreign::number_of(family), 0, chain);
    nft.commit(&batch).map_err(first)
}

/// Whether our rule is in the chain of a family.
///
/// # Errors
/// When the kernel cannot be read.
pub(crate) fn accepts(nft: &mut Nftables, family: Family) -> Result<bool, KernelError> {
    Ok(!handles(nft, family)?.is_empty())
}

/// Removes all copies of the rule from the chain of a family.
///
/// # Errors
/// When the kernel cannot be read, or refuses.
pub(crate) fn remove(nft: &mut Nftables, family: Family) -> Result<(), Refused> {
    let mut batch = Batch::default();
    for handle in handles(nft, family).map_err(|error| garbled(&error))? {
        let attributes = in_chain().bytes(NFTA_RULE_HANDLE, &handle);
        batch.push_number(NFT_MSG_DELRULE, foreign::number_of(family), 0, attributes);
    }
    nft.commit(&batch).map_err(first)
}

/// Describes the rule of a family for users.
pub(crate) fn place(family: Family) -> String {
    let family = if family == Family::Ipv4 { "ip" } else { "ip6" };
    format!("rule in chain {CHAIN} of table {family} {TABLE}")
}

/// Whether a notification is about the chain, a rule in it, or the chain `FORWARD`.
pub(super) fn is_concerned(message: &Message<'_>) -> bool {
    let (attribute, chains): (u16, &[&str]) = match socket::kind_of(message) {
        Some(NFT_MSG_NEWCHAIN | NFT_MSG_DELCHAIN) => (NFTA_CHAIN_NAME, &[CHAIN, FORWARD]),
        Some(NFT_MSG_NEWRULE | NFT_MSG_DELRULE) => (NFTA_RULE_CHAIN, &[CHAIN]),
        _ => return false,
    };
    let is_about = |body: &[u8]| text(body, attribute).is_some_and(|chain| chains.contains(&chain));
    foreign::family(message.byte(0)).is_some()
        && socket::body(message).is_some_and(|body| is_about(body) && is_in_table(body))
}

/// Whether a rule is ours.
pub(super) fn is_ours(rule: &[u8]) -> bool {
    // Tables may have tens of thousands of rules: most are not looked into.
    let is_there = text(rule, NFTA_RULE_CHAIN) == Some(CHAIN) && is_in_table(rule);
    is_there
        && wire::attributes(wire::find(rule, NFTA_RULE_EXPRESSIONS).unwrap_or_default()).any(|(_, one)| {
            let data = wire::find(one, NFTA_EXPR_DATA).unwrap_or_default();
            text(one, NFTA_EXPR_NAME) == Some("match")
                && text(data, NFTA_MATCH_NAME) == Some("comment")
                && text(data, NFTA_MATCH_INFO) == Some(COMMENT)
        })
}

/// The handles of our rules in the chain of a family.
fn handles(nft: &mut Nftables, family: Family) -> Result<Vec<Vec<u8>>, KernelError> {
    nft.dump_number(NFT_MSG_GETRULE, foreign::number_of(family), &in_chain(), usize::MAX, |rule| {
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

/// `-m mark --mark 0x2000000/0x2000000 -m comment --comment tartan -j ACCEPT`
fn rule() -> Attributes {
    // struct xt_mark_mtinfo1: mark, mask, whether it must not hold; as long as x_tables aligns it.
    let bits = PASSING.to_ne_bytes();
    let mark = [bits, bits, [0; 4], [0; 4]].concat();
    let mut comment = COMMENT.as_bytes().to_vec();
    comment.resize(XT_MAX_COMMENT_LEN, 0);
    let expressions =
        [matching("mark", 1, &mark), matching("comment", 0, &comment), counter(), verdict(NF_ACCEPT, None)];
    let list =
        expressions.into_iter().fold(Attributes::default(), |list, one| list.nested(NFTA_LIST_ELEM, one));
    in_chain().nested(NFTA_RULE_EXPRESSIONS, list)
}

/// A match of x_tables (NFTA_MATCH_): its name, its revision, and what it is asked.
fn matching(name: &str, revision: u32, asked: &[u8]) -> Attributes {
    expression(
        "match",
        Attributes::default()
            .text(NFTA_MATCH_NAME, name)
            .number(NFTA_MATCH_REV, revision)
            .bytes(NFTA_MATCH_INFO, asked),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_rule_is_known_by_its_place_and_comment() {
        assert!(is_ours(rule().as_bytes()));
        let expressions = |comment: &[u8]| {
            let list = Attributes::default().nested(NFTA_LIST_ELEM, matching("comment", 0, comment));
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

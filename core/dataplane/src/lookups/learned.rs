//! The sets of the policy table that hold the addresses which pods have looked up.
//!
//! Their elements are not rows: [messages](super::Message) add and delete them, without a transaction or a new epoch. They have no
//! timeouts, so they stay while the agent is down.

use std::net::IpAddr;

use tartan_model::Family;

use super::dynamic;
use super::message::{self, Operation};
use crate::by_family;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::KeyType::{Address, Mark};
use crate::nftables::{ByFamily, Chain, DROP, Field, Rule, Set, Statement, halves, is_family};
use crate::reserved::priority;

/// The addresses to which a pod may open connections.
pub static LEARNED: ByFamily =
    by_family!("learned", |name, F| dynamic(name, &[Mark, Mark, Address(F), Address(F)])
        .listed_as(const { &message::learned_key(F) }));
/// The addresses to which a pod may only continue its connections.
pub static EXPIRED: ByFamily =
    by_family!("expired", |name, F| dynamic(name, &[Mark, Mark, Address(F), Address(F)])
        .listed_as(const { &message::learned_key(F) }));

/// A server that a pod has looked up by one of the names of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LearnedAddress {
    /// The ID of the [`tartan_model::NameSet`].
    pub set: u64,
    pub client: IpAddr,
    pub server: IpAddr,
}

pub fn sets() -> impl Iterator<Item = &'static Set> {
    LEARNED.0.iter().chain(&EXPIRED.0)
}

/// Returns the chains that apply the agent's messages.
pub fn chains() -> [Chain; 2] {
    let rules = Family::ALL.into_iter().flat_map(|f| {
        let add =
            |sets: &ByFamily| Statement::Update(sets[f].name.clone(), message::learned_key(f).into(), None);
        let delete =
            |sets: &ByFamily| Statement::Delete(sets[f].name.clone(), message::learned_key(f).into());
        [
            vec![Operation::Allow.matches(f), is_family(f), add(&LEARNED), delete(&EXPIRED), DROP],
            vec![Operation::Expire.matches(f), is_family(f), add(&EXPIRED), delete(&LEARNED), DROP],
            // Expiry must take effect even if the other set is full. The message is then not confirmed.
            vec![Operation::Expire.matches(f), is_family(f), delete(&LEARNED)],
            vec![Operation::Remove.matches(f), is_family(f), delete(&LEARNED), delete(&EXPIRED), DROP],
        ]
    });
    message::chains("learn", priority::LEARNED_ADDRESSES, rules.collect())
}

/// Returns the conditions, of which one holds if the client has looked up the server by a name of this set.
pub fn conditions(set: u64) -> impl Iterator<Item = Rule> {
    // `nft` takes these constants for plain numbers, like the raw bytes of a message.
    let [first, second] = halves(set).map(|half| Field::Random { first: half, count: 1 });
    let key =
        move |family| [first, second, Field::CtSource(Original, family), Field::CtSource(Reply, family)];
    let learned = Family::ALL.map(|family| vec![LEARNED[family].contains(key(family))]);
    let expired =
        Family::ALL.map(|family| vec![Statement::IsConfirmed, EXPIRED[family].contains(key(family))]);
    learned.into_iter().chain(expired)
}

//! Decides whether another program's base chain treats all packets of a cached flow alike. The flow cache shows only one packet
//! per second to the chain, so it may run only if that is certain.
//!
//! The chain is evaluated for each [kind of packet](PacketClass) that the cache handles. Everything that this module does not
//! know counts as an [`Obstacle`].

mod bits;
mod packets;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use bits::Comparison;
pub use packets::{PacketClass, Source};

use bits::Registers;

/// One step of a rule. Registers are given by their offset in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    Load {
        source: Source,
        to: usize,
    },
    /// Computes `(from & mask) ^ xor`.
    Mask {
        from: usize,
        to: usize,
        mask: Vec<u8>,
        xor: Vec<u8>,
    },
    /// Computes any other function of these registers and lengths.
    Mix {
        from: Vec<(usize, usize)>,
        to: usize,
        length: usize,
    },
    Compare {
        register: usize,
        comparison: Comparison,
        value: Vec<u8>,
    },
    /// Looks up a key in a set. A map stores its value in the register `to`.
    Lookup {
        register: usize,
        set: String,
        is_inverted: bool,
        to: Option<usize>,
    },
    /// A match that uses no register.
    Test(Outcome),
    /// Matches if the TCP flags in `mask` equal `value`.
    TcpFlags {
        mask: u8,
        value: u8,
        is_inverted: bool,
    },
    /// Matches if the connection's state is one of these bits.
    State {
        states: u32,
        is_inverted: bool,
    },
    /// Changes something that the cache reproduces, such as the mark. The new value is constant, or in this register.
    Change(Option<usize>),
    Verdict(Verdict),
    /// Anything that is not known to be safe, with its name.
    Unknown(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Continue,
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Which packets of a class a condition holds for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    None,
    All,
    /// All or none of each flow.
    ByFlow,
    /// Some of a flow. The text names the cause.
    ByPacket(&'static str),
}

/// What matters about a set or map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetSummary {
    pub key_length: usize,
    pub value_length: usize,
    /// All keys, if they are single values that cannot change. For a verdict map, each has its verdict.
    pub members: Option<Vec<(Vec<u8>, Option<Verdict>)>>,
    /// The verdicts that a verdict map can give.
    pub verdicts: Option<Vec<Verdict>>,
    /// True if the same key can match one packet and not the next, without a notification.
    pub is_volatile: bool,
}

/// Gives access to one table. Only what packets can reach is requested.
pub trait TableReader {
    type Error;

    /// Returns the rules of a chain, without the expressions that have no influence on packets.
    ///
    /// # Errors
    /// Fails if the chain cannot be read.
    fn chain(&mut self, name: &str) -> Result<Arc<[Vec<Expression>]>, Self::Error>;

    /// # Errors
    /// Fails if the set cannot be read.
    fn set(&mut self, name: &str) -> Result<Arc<SetSummary>, Self::Error>;
}

/// A rule that must see every packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub chain: String,
    cause: String,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)
    }
}

/// Returns an obstacle that packets of this class can reach from a base chain. `drops` is true if its policy is drop.
///
/// # Errors
/// Fails if `table` does.
pub fn find_obstacle<T: TableReader>(
    table: &mut T,
    base_chain: &str,
    drops: bool,
    class: PacketClass,
) -> Result<Option<Obstacle>, T::Error> {
    let mut walk = Walk { table, class, visited: BTreeMap::new(), obstacle: None, fork: None };
    let summary = walk.chain(base_chain)?;
    let has_effect = summary.has_effect || (drops && summary.may_return);
    Ok(walk.obstacle.or(walk.fork.filter(|_| has_effect)))
}

/// What can happen to a packet in a chain or rule.
#[derive(Debug, Clone, Copy, Default)]
struct Summary {
    /// The packet can go on after the jump to the chain.
    may_return: bool,
    may_accept: bool,
    /// The packet can be dropped or changed.
    has_effect: bool,
}

struct Walk<'a, T> {
    table: &'a mut T,
    class: PacketClass,
    visited: BTreeMap<String, Summary>,
    obstacle: Option<Obstacle>,
    /// The first rule at which packets of one flow can be treated differently. It is harmless if neither branch has an effect.
    fork: Option<Obstacle>,
}

impl<T: TableReader> Walk<'_, T> {
    fn chain(&mut self, name: &str) -> Result<Summary, T::Error> {
        if let Some(summary) = self.visited.get(name) {
            return Ok(*summary);
        }
        // The kernel allows no loops, but the chains can change while they are read.
        self.visited.insert(name.into(), Summary { may_return: true, ..Summary::default() });
        let mut summary = Summary::default();
        let mut reaches_end = true;
        for rule in self.table.chain(name)?.iter() {
            if self.obstacle.is_some() || !self.rule(name, rule, &mut summary)? {
                reaches_end = false;
                break;
            }
        }
        summary.may_return |= reaches_end;
        self.visited.insert(name.into(), summary);
        Ok(summary)
    }

    /// Adds a rule's possible results to `summary`. Returns false if no packet gets to the next rule.
    fn rule(&mut self, chain: &str, rule: &[Expression], summary: &mut Summary) -> Result<bool, T::Error> {
        let mut registers = Registers::default();
        let mut matching = Outcome::All;
        for expression in rule {
            let outcome = match expression {
                Expression::Load { source, to } => registers.write(*to, &self.class.load(source)),
                Expression::Mask { from, to, mask, xor } => registers.mask(*from, *to, mask, xor),
                Expression::Mix { from, to, length } => registers.mix(from, *to, *length),
                Expression::Compare { register, comparison, value } => {
                    registers.compare(*register, *comparison, value)
                }
                Expression::Test(outcome) => *outcome,
                Expression::TcpFlags { mask, value, is_inverted } => {
                    packets::tcp_flags(*mask, *value).invert_if(*is_inverted)
                }
                Expression::State { states, is_inverted } => {
                    self.class.state(*states).invert_if(*is_inverted)
                }
                Expression::Lookup { register, set, is_inverted, to } => {
                    let set = self.table.set(set)?;
                    let (outcome, verdicts) = look_up(&registers, *register, &set);
                    if set.verdicts.is_some() {
                        return self.verdicts(chain, &verdicts, matching.and(outcome), summary);
                    }
                    if let Some(to) = to {
                        registers.mix(&[(*register, set.key_length)], *to, set.value_length);
                    }
                    outcome.invert_if(*is_inverted)
                }
                Expression::Change(register) => {
                    let value = register.map_or(Outcome::All, |register| registers.steadiness(register, 4));
                    if let Outcome::ByPacket(cause) = matching.and(value) {
                        self.obstacle = Some(Obstacle { chain: chain.into(), cause: cause.into() });
                    }
                    summary.has_effect = true;
                    Outcome::All
                }
                Expression::Verdict(verdict) => {
                    return self.verdicts(chain, std::slice::from_ref(verdict), matching, summary);
                }
                Expression::Unknown(name) => {
                    self.obstacle =
                        Some(Obstacle { chain: chain.into(), cause: format!("the expression `{name}`") });
                    Outcome::None
                }
            };
            matching = matching.and(outcome);
            if matching == Outcome::None {
                break;
            }
        }
        Ok(true)
    }

    /// Follows the verdicts that the `matching` packets can get. Returns false if no packet gets to the next rule.
    fn verdicts(
        &mut self,
        chain: &str,
        verdicts: &[Verdict],
        matching: Outcome,
        summary: &mut Summary,
    ) -> Result<bool, T::Error> {
        let mut may_continue = matching != Outcome::All;
        for verdict in verdicts.iter().filter(|_| matching != Outcome::None) {
            let target = match verdict {
                Verdict::Jump(name) | Verdict::Goto(name) => self.chain(name)?,
                Verdict::Continue | Verdict::Return => Summary { may_return: true, ..Summary::default() },
                Verdict::Accept => Summary { may_accept: true, ..Summary::default() },
                Verdict::Drop => Summary { has_effect: true, ..Summary::default() },
            };
            let comes_back = matches!(verdict, Verdict::Jump(_) | Verdict::Continue);
            may_continue |= comes_back && target.may_return;
            summary.may_return |= !comes_back && target.may_return;
            summary.may_accept |= target.may_accept;
            summary.has_effect |= target.has_effect;
            if let Outcome::ByPacket(cause) = matching
                && (!comes_back || target.may_accept || target.has_effect)
            {
                self.fork.get_or_insert_with(|| Obstacle { chain: chain.into(), cause: cause.into() });
            }
        }
        Ok(may_continue)
    }
}

/// Returns which packets have their key in a set, and the verdicts that they can get from it.
fn look_up(registers: &Registers, register: usize, set: &SetSummary) -> (Outcome, Vec<Verdict>) {
    let steadiness = match set.is_volatile {
        true => Outcome::ByPacket("a set whose elements have limits or timeouts, or come from packets"),
        false => registers.steadiness(register, set.key_length).and(Outcome::ByFlow),
    };
    let Some(members) = set.members.as_ref().filter(|_| !set.is_volatile) else {
        return (steadiness, set.verdicts.clone().unwrap_or_default());
    };
    let (mut outcome, mut verdicts) = (Outcome::None, Vec::new());
    for (key, verdict) in members {
        match registers.compare(register, Comparison::Equal, key) {
            Outcome::None => continue,
            Outcome::All => outcome = Outcome::All,
            Outcome::ByFlow | Outcome::ByPacket(_) => outcome = steadiness,
        }
        verdicts.extend(verdict.clone());
    }
    (outcome, verdicts)
}

impl Outcome {
    fn and(self, other: Outcome) -> Outcome {
        match (self, other) {
            (Outcome::None, _) | (_, Outcome::None) => Outcome::None,
            (Outcome::ByPacket(cause), _) | (_, Outcome::ByPacket(cause)) => Outcome::ByPacket(cause),
            (Outcome::All, Outcome::All) => Outcome::All,
            _ => Outcome::ByFlow,
        }
    }

    fn invert_if(self, is_inverted: bool) -> Outcome {
        match self {
            Outcome::None if is_inverted => Outcome::All,
            Outcome::All if is_inverted => Outcome::None,
            other => other,
        }
    }
}

//! A kernel's state, as far as Tartan looks at it.

use std::collections::BTreeMap;

use tartan_model::IfName;

use crate::policy::PolicyKey;
use crate::{Key, Row, Rows};

/// What a kernel has: our rows, and the names that others have taken.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelState {
    /// The rows that bear our mark.
    pub rows: Rows,
    /// Links that are not ours.
    pub foreign: BTreeMap<IfName, ForeignLink>,
}

/// A link that is not ours: all that is of interest is whether it can carry something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignLink {
    /// Whether it is administratively up.
    pub up: bool,
}

/// One thing that a kernel told of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A row of ours is there, new or changed.
    Is(Row),
    /// Nothing of ours has this key, any more or at all; what had it may have been somebody else's.
    Gone(Key),
    /// A link that is not ours is there.
    Foreign(IfName, ForeignLink),
}

impl Notice {
    /// What the notice is about.
    pub fn key(&self) -> Key {
        match self {
            Notice::Is(row) => row.key(),
            Notice::Gone(key) => key.clone(),
            Notice::Foreign(name, _) => Key::Link(name.clone()),
        }
    }
}

impl KernelState {
    /// Takes in what the kernel told; gives back whether our rows changed by it.
    pub fn observe(&mut self, notice: Notice) -> bool {
        match notice {
            Notice::Is(row) => {
                if let Row::Link(link) = &row {
                    self.foreign.remove(&link.name);
                }
                let is_new = self.rows.get(&row.key()) != Some(&row);
                if is_new {
                    self.rows.insert(row);
                }
                is_new
            }
            Notice::Gone(key) => {
                if let Key::Link(name) = &key {
                    self.foreign.remove(name);
                    self.forget_link(name);
                }
                let there = self.rows.get(&key).is_some();
                match &key {
                    Key::Ruleset => self.forget_ruleset(),
                    Key::Policy(key) => self.forget_with(*key),
                    _ => {}
                }
                self.rows.remove(&key);
                there
            }
            Notice::Foreign(name, link) => {
                self.foreign.insert(name, link);
                false
            }
        }
    }

    /// Whether a row is there as wanted. A route may lack the next hops whose links are missing or down: the kernel drops or
    /// skips them until the links are back.
    pub fn has(&self, want: &Row) -> bool {
        let Some(found) = self.rows.get(&want.key()) else { return false };
        let carries = |link: &IfName| {
            self.rows.link(link).is_some() || self.foreign.get(link).is_some_and(|link| link.up)
        };
        want.matches(found)
            || match want {
                Row::Route(route) => {
                    route.limited_to(carries).is_some_and(|rest| Row::Route(rest).matches(found))
                }
                _ => false,
            }
    }

    /// Elements go with the ruleset.
    pub(crate) fn forget_ruleset(&mut self) {
        self.rows.retain(|row| !matches!(row, Row::Ruleset(_) | Row::Element(_)));
    }

    /// What goes with a row of the table of policies: all others with the table, members with their remotes.
    pub(crate) fn forget_with(&mut self, key: PolicyKey) {
        let gone: Vec<Key> = match key {
            PolicyKey::Table => self.rows.policy_keys().cloned().collect(),
            PolicyKey::PeerSet(remotes) => self.rows.member_keys(remotes).cloned().collect(),
            _ => Vec::new(),
        };
        for key in &gone {
            self.rows.remove(key);
        }
    }

    /// Removes everything on a link that is gone, but an IPv6 route with other next hops.
    pub(crate) fn forget_link(&mut self, name: &IfName) {
        let on = self.rows.keys_on(name).chain(self.rows.port_mac_keys_at(name));
        let on = on.chain(self.rows.route_keys_on(name));
        for key in on.cloned().collect::<Vec<_>>() {
            let row = self.rows.remove(&key);
            self.rows.extend(row.and_then(|row| self.without_link(&row, name)));
        }
    }
}

//! The part of the kernel's state that Tartan observes.

use std::collections::BTreeMap;

use tartan_model::IfName;

use crate::policy::PolicyKey;
use crate::{Key, Row, Rows};

/// The observed state of a kernel: Tartan's objects, and the links that Tartan does not own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelState {
    /// The kernel objects that are marked as Tartan's.
    pub rows: Rows,
    /// The links that Tartan does not own.
    pub foreign: BTreeMap<IfName, ForeignLink>,
}

/// A link that Tartan does not own. Tartan only tracks whether it is up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignLink {
    /// True if the link is administratively up.
    pub up: bool,
}

/// A report from the kernel about one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// One of Tartan's kernel objects was created or changed.
    Present(Row),
    /// Tartan has no kernel object with this key now. The deleted one may have belonged to another program.
    Gone(Key),
    /// A link that Tartan does not own exists.
    Foreign(IfName, ForeignLink),
}

impl Notice {
    /// Returns the key of the reported object.
    pub fn key(&self) -> Key {
        match self {
            Notice::Present(row) => row.key(),
            Notice::Gone(key) => key.clone(),
            Notice::Foreign(name, _) => Key::Link(name.clone()),
        }
    }
}

impl KernelState {
    /// Applies a report from the kernel. Returns true if Tartan's objects changed.
    pub fn observe(&mut self, notice: Notice) -> bool {
        match notice {
            Notice::Present(row) => {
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
                    Key::Policy(key) => self.forget_policy_dependents(*key),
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

    /// Returns true if the kernel has the desired object. A route may lack the next hops whose links are missing or
    /// down, because the kernel drops or skips them until the links are back.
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

    /// Removes the nftables ruleset and all of its set elements.
    pub(crate) fn forget_ruleset(&mut self) {
        self.rows.retain(|row| !matches!(row, Row::Ruleset(_) | Row::Element(_)));
    }

    /// Removes the objects that the kernel deletes with `key`: the contents of the policy table, or of a peer address
    /// set.
    pub(crate) fn forget_policy_dependents(&mut self, key: PolicyKey) {
        let gone: Vec<Key> = match key {
            PolicyKey::Table => self.rows.policy_keys().cloned().collect(),
            PolicyKey::PeerSet(peer_set) => self.rows.peer_set_entry_keys(peer_set).cloned().collect(),
            _ => Vec::new(),
        };
        for key in &gone {
            self.rows.remove(key);
        }
    }

    /// Removes all kernel objects on a deleted link. An IPv6 route keeps its next hops on other links.
    pub(crate) fn forget_link(&mut self, name: &IfName) {
        let on = self.rows.keys_on(name).chain(self.rows.keys_through(name));
        for key in on.cloned().collect::<Vec<_>>() {
            let row = self.rows.remove(&key);
            self.rows.extend(row.and_then(|row| self.without_link(&row, name)));
        }
    }
}

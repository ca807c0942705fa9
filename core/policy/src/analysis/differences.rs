//! Compares two sets of policies and reports the connections whose verdict would change.

use std::net::IpAddr;

use tartan_model::Family;

use super::budget::Budget;
use super::comparison::{ChangedRow, Comparison};
use super::evaluator::protocols;
use super::groups::Groups;
use super::pairs::{Row, merge_families};
use super::sides::{Scope, Sides};
use super::{Change, Differences, OTHER_PROTOCOLS, OpenPorts, Party, Survey, samples};
use crate::engine::Key;
use crate::explain::DEFAULT_CLIENT_PORT;
use crate::{MatchCriteria, Rulebook};

/// Maximum number of client ports besides the usual one. Each repeats the whole comparison.
const MAX_CLIENT_PORTS: usize = 8;

/// The two versions to compare, the one before the change first.
pub(super) struct Versions<'a, K> {
    pub(super) surveys: [&'a Survey<'a, K>; 2],
    /// The criteria of the rules of both versions.
    pub(super) criteria: MatchCriteria,
    /// True if both versions evaluate every connection at the same ends.
    pub(super) same_ends: bool,
    open: [OpenPorts<'a>; 2],
}

/// Compares the verdicts of two policy sets for all connections between parties that exist in both.
pub fn differences<K: Key>(before: &Survey<'_, K>, after: &Survey<'_, K>) -> Differences {
    let none: OpenPorts<'_> = &|_, _, _| Vec::new();
    differences_with_open_ports(before, after, [none, none], true)
}

/// Compares two policy sets, taking into account the node ports that stay open regardless of policy. `open` gives those
/// ports before and after the change.
///
/// Set `same_ends` if both surveys evaluate every connection at the same ends. Most pairs with a node can then be skipped.
pub fn differences_with_open_ports<K: Key>(
    before: &Survey<'_, K>,
    after: &Survey<'_, K>,
    open: [OpenPorts<'_>; 2],
    same_ends: bool,
) -> Differences {
    let sample = |address: IpAddr| Party { name: address.to_string(), addresses: vec![address], node: None };
    let mut parties = after.parties.to_vec();
    parties.extend(samples::more_addresses(&[before, after]).into_iter().map(sample));
    let versions = Versions {
        surveys: [before, &Survey { parties: &parties, ..*after }],
        criteria: Rulebook::joint_criteria([before.rulebook, after.rulebook]),
        same_ends,
        open,
    };
    let mut found = Differences::default();
    let mut changes = versions.compare(DEFAULT_CLIENT_PORT, &mut found);
    let mut ports = versions.criteria.other_client_ports(after.rulebook);
    let skipped_client_ports = ports.split_off(ports.len().min(MAX_CLIENT_PORTS));
    for port in ports {
        for other in versions.compare(port, &mut found) {
            if !changes.iter().any(|usual| usual.covers(&other)) {
                changes.push(Change { client_port: Some(port), ..other });
            }
        }
    }
    Change::drop_other_protocols(&mut changes);
    Differences { changes, skipped_client_ports, ..found }
}

impl<K: Key> Versions<'_, K> {
    /// Returns the changes for one client port, and adds the other results to `found`.
    fn compare(&self, client_port: u16, found: &mut Differences) -> Vec<Change> {
        let rows = Family::ALL.map(|family| self.compare_family(family, client_port, found));
        let mut changes = Vec::new();
        for Row { to, from, result } in merge_families(rows) {
            let ((before, requests_before), (after, requests_after)) = (result.before, result.after);
            changes.push(Change {
                from,
                to,
                protocol: result.protocol,
                ports: result.ports,
                client_port: None,
                before,
                after,
                requests_before,
                requests_after,
                decided_by: result.by,
            });
        }
        changes
    }

    fn compare_family(&self, family: Family, client_port: u16, found: &mut Differences) -> Vec<ChangedRow> {
        let groups = Groups::of(&self.surveys, family);
        let mut protocols = protocols(&self.surveys, family);
        protocols.insert(OTHER_PROTOCOLS);
        let scope = Scope { groups: &groups, protocols: &protocols, client_port, budget: &Budget::default() };
        let ([before, after], [was_open, will_be_open]) = (self.surveys, self.open);
        let was_open = |node: &str, direction| was_open(node, direction, family);
        let will_be_open = |node: &str, direction| will_be_open(node, direction, family);
        let sides = [
            Sides::new((before.rulebook, 0), &scope, &was_open),
            Sides::new((after.rulebook, 1), &scope, &will_be_open),
        ];
        let outside = after.rulebook.sample_addresses().into_iter().find(|it| Family::of(*it) == family);
        Comparison::new(self, &scope, sides).run(outside, found)
    }
}

//! The chains that let pods' packets pass Docker's firewall, without opening Docker's own networks.
//!
//! One rule in Docker's table accepts marked packets. A mark is needed because no single iptables rule can match "the
//! input or output interface is Tartan's". The mark is set in the `forward` hook and cleared in `postrouting`.

use std::collections::BTreeSet;

use tartan_model::IfName;

use crate::nftables::{ACCEPT, Chain, DEVICES, Field, Hook, PODS, Rule, Statement, goto, is};
use crate::reserved::mark::PASSING;
use crate::reserved::priority::GUARDS;

/// The value of `meta iifkind` and `meta oifkind` for a bridge.
pub(crate) const BRIDGE: &[u8] = b"bridge\0";

/// The host configuration that determines which pod traffic may pass Docker's firewall.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerHost {
    /// Bridges that connect this host to other machines. All other bridges serve local containers or virtual machines.
    pub uplink_bridges: BTreeSet<IfName>,
}

impl DockerHost {
    pub(crate) fn chains(&self) -> Vec<Chain> {
        let by_link = |field, next| [PODS, DEVICES].map(|prefix| vec![is(field, prefix), goto(next)]);
        let marking = [by_link(Field::Iifname, "from_pods"), by_link(Field::Oifname, "to_pods")].concat();
        let clearing = vec![vec![Statement::Marked(PASSING), Statement::Unmark(PASSING)]];
        vec![
            Chain::new("from_pods", self.marking(Field::Oifname, Field::Oifkind)),
            Chain::new("to_pods", self.marking(Field::Iifname, Field::Iifkind)),
            Chain::filter("passing", Hook::Forward, GUARDS, marking),
            Chain::filter("passed", Hook::Postrouting, GUARDS, clearing),
        ]
    }

    /// Returns the chains that mark connections to Services, which can enter and leave by the uplink. `matches` identify them.
    pub(crate) fn service_chains(&self, matches: impl Iterator<Item = Rule>) -> Vec<Chain> {
        let entries = matches.map(|rule| [rule, vec![goto("passing_from")]].concat());
        let mut chains = Vec::from(self.transit_chains());
        chains.push(Chain::new("translated", entries.collect()));
        let is_dnat = vec![vec![Statement::IsDnat, goto("translated")]];
        chains.push(Chain::filter("passing", Hook::Forward, GUARDS, is_dnat));
        chains
    }

    /// Returns the chains that mark the connections of an egress gateway, which can also enter and leave by the uplink.
    pub(crate) fn egress_chains(&self, matches: Vec<Rule>) -> Vec<Chain> {
        let entries = matches.into_iter().map(|rule| [rule, vec![goto("passing_from")]].concat());
        let mut chains = Vec::from(self.transit_chains());
        chains.push(Chain::filter("passing", Hook::Forward, GUARDS, entries.collect()));
        chains
    }

    /// Returns the chain `passing_from` and its successor. They mark a packet unless one of its links is another program's
    /// local bridge.
    fn transit_chains(&self) -> [Chain; 2] {
        let uplinks = self
            .uplink_bridges
            .iter()
            .map(|bridge| vec![is_link(Field::Iifname, bridge), goto("passing_to")]);
        let others = [vec![is(Field::Iifkind, BRIDGE), ACCEPT], vec![goto("passing_to")]];
        [
            Chain::new("passing_to", self.marking(Field::Oifname, Field::Oifkind)),
            Chain::new("passing_from", uplinks.chain(others).collect()),
        ]
    }

    /// Returns rules that mark pod traffic as accepted, unless it comes from or goes to another program's local bridge.
    /// Marking that traffic would bypass Docker's rules for internal networks, if they come after Tartan's rule.
    fn marking(&self, name: Field, kind: Field) -> Vec<Rule> {
        let passes = |link| vec![link, Statement::Mark(PASSING), ACCEPT];
        let uplinks = self.uplink_bridges.iter().map(|bridge| is_link(name, bridge));
        let mut rules: Vec<Rule> = [is(name, DEVICES)].into_iter().chain(uplinks).map(passes).collect();
        rules.extend([vec![is(kind, BRIDGE), ACCEPT], vec![Statement::Mark(PASSING)]]);
        rules
    }
}

/// Matches the whole name of a link, not only a prefix.
pub(crate) fn is_link(field: Field, link: &IfName) -> Statement {
    is(field, [link.as_str().as_bytes(), &[0]].concat())
}

//! The chains that let pods' packets pass Docker's firewall, without opening Docker's own networks.
//!
//! One rule in Docker's table accepts packets by a mark, because no single iptables rule matches "in or out by a link of
//! Tartan's". The mark is set in the hook `forward` and cleared in `postrouting`, before the packet leaves.

use std::collections::BTreeSet;

use tartan_model::IfName;

use crate::chain::{DEVICES, PODS, PRIORITY, base, chain, is};
use crate::nftables::{BaseKind, Chain, Field, Hook, Rule, Statement};

/// The bit of the packet mark that Tartan's rule in Docker's table accepts.
pub const PASSING: u32 = 0x0200_0000;

/// The kind of a bridge, as `meta iifkind` has it.
const BRIDGE: &[u8] = b"bridge\0";

/// The facts about the host that the chains depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerHost {
    /// Bridges that lead to other machines. All other bridges hold local containers or virtual machines.
    pub uplink_bridges: BTreeSet<IfName>,
}

impl DockerHost {
    pub(crate) fn chains(&self) -> Vec<Chain> {
        let by_link =
            |field, next| [PODS, DEVICES].map(|prefix| vec![is(field, prefix), Statement::Goto(next)]);
        let marking = [by_link(Field::Iifname, "from_pods"), by_link(Field::Oifname, "to_pods")].concat();
        let clearing = vec![vec![Statement::Marked(PASSING), Statement::Unmark(PASSING)]];
        vec![
            chain("from_pods", self.marking(Field::Oifname, Field::Oifkind)),
            chain("to_pods", self.marking(Field::Iifname, Field::Iifkind)),
            base("passing", BaseKind::Filter, Hook::Forward, PRIORITY, marking),
            base("passed", BaseKind::Filter, Hook::Postrouting, PRIORITY, clearing),
        ]
    }

    /// Marks a pod's packet unless its other link is a local bridge. The program that owns such a bridge decides what enters and
    /// leaves it: Docker's rules for internal networks come after Tartan's rule.
    fn marking(&self, name: Field, kind: Field) -> Vec<Rule> {
        let passes = |link| vec![link, Statement::Mark(PASSING), Statement::Accept];
        let uplinks = self.uplink_bridges.iter().map(|bridge| is_link(name, bridge));
        let mut rules: Vec<Rule> = [is(name, DEVICES)].into_iter().chain(uplinks).map(passes).collect();
        rules.extend([vec![is(kind, BRIDGE), Statement::Accept], vec![Statement::Mark(PASSING)]]);
        rules
    }
}

/// Matches the whole name of a link, not only a prefix.
fn is_link(field: Field, link: &IfName) -> Statement {
    Statement::Is(field, [link.as_str().as_bytes(), &[0]].concat().into())
}

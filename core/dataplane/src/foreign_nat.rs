//! Other programs' NAT rules that affect pods: rules that take a pod's host port, and kube-proxy's idea of the pods' range.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, Protocol};

use crate::firewall::{DEEPEST, ForeignRule, Test, Verdict};

/// A port of this node that leads to a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedPort {
    /// The protocol.
    pub protocol: Protocol,
    /// The node's address to which clients connect.
    pub address: IpAddr,
    /// The node's port.
    pub port: u16,
    /// The pod's address.
    pub pod: IpAddr,
}

/// A host port that another program's rule translates before Tartan's rule does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenPort {
    /// The host port.
    pub port: PublishedPort,
    /// The family and the name of the rule's table, as `nft` writes them.
    pub table: String,
    /// The rule's chain.
    pub chain: String,
    /// The address to which the rule leads, if it names one.
    pub target: Option<IpAddr>,
}

/// The findings in other programs' NAT rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignNat {
    /// The host ports that do not lead to their pods.
    pub taken_ports: Vec<TakenPort>,
    /// The ranges outside of which kube-proxy masquerades the clients of Services (its `clusterCIDR`).
    pub cluster_ranges: Vec<Cidr>,
}

impl ForeignNat {
    /// Returns kube-proxy's range if a client at this address is outside of it.
    pub fn excluding(&self, client: IpAddr) -> Option<Cidr> {
        let mut ranges = self.cluster_ranges.iter().filter(|range| range.family() == Family::of(client));
        ranges.clone().next().copied().filter(|_| !ranges.any(|range| range.contains(client)))
    }
}

impl PublishedPort {
    /// Follows an external client's first packet from `chain` on. Returns the chain and the target of the rule that translates
    /// it. `rules` returns the rules of a chain in the same table.
    pub fn translation(
        &self,
        chain: &str,
        rules: &mut dyn FnMut(&str) -> Vec<ForeignRule>,
    ) -> Option<(String, Option<IpAddr>)> {
        self.walk(chain, rules, DEEPEST).flatten()
    }

    /// Returns `None` if the packet returns from the chain, and `Some(None)` if it leaves the table unchanged.
    fn walk(
        &self,
        chain: &str,
        rules: &mut dyn FnMut(&str) -> Vec<ForeignRule>,
        depth: usize,
    ) -> Option<Option<(String, Option<IpAddr>)>> {
        let depth = depth.checked_sub(1)?;
        for rule in rules(chain).into_iter().filter(|rule| rule.tests.iter().all(|test| self.matches(test))) {
            match rule.verdict {
                Some(Verdict::Translate(target)) => return Some(Some((chain.into(), target))),
                Some(Verdict::Accept | Verdict::Drop) => return Some(None),
                Some(Verdict::Return) => return None,
                Some(Verdict::Goto(next)) => return self.walk(&next, rules, depth),
                Some(Verdict::Jump(next)) => {
                    if let Some(outcome) = self.walk(&next, rules, depth) {
                        return Some(outcome);
                    }
                }
                None => {}
            }
        }
        None
    }

    /// Returns true only if the test is known to match. The client is in no range that a rule names, and arrives on no named link.
    fn matches(&self, test: &Test) -> bool {
        match test {
            Test::Source(_, wanted) | Test::Iifname(_, wanted) => !wanted,
            Test::Destination(range, wanted) => range.contains(self.address) == *wanted,
            Test::Family(family) => *family == Family::of(self.address),
            Test::Protocol(number) => *number == self.protocol.number(),
            Test::DestinationPorts(ranges) => ranges.iter().any(|range| range.contains(&self.port)),
            Test::ToThisHost => true,
            Test::Oifname(..) | Test::Among | Test::Unknown => false,
        }
    }
}

//! Finds the administrator's rules that protect Docker's containers, but not Tartan's.

use std::collections::BTreeSet;

use tartan_model::Cidr;

use super::packet::is_tartans;
use super::rule::{ChainIndex, ForeignChain, ForeignRule, RulePlace, Test, Verdict};

/// Docker's chain for the administrator's rules.
pub const DOCKER_USER: &str = "DOCKER-USER";
/// The tables in which Docker itself writes rules about its bridges, apart from iptables.
const DOCKER_TABLES: [&str; 2] = ["docker-bridges", "firewalld"];
/// Maximum number of rules that [`docker_only_rules`] compares with all others in their chain.
const MAX_CANDIDATES: usize = 256;

pub fn is_docker_chain(name: &str) -> bool {
    name == "DOCKER" || name.starts_with("DOCKER-")
}

/// Returns true if an interface name, or the start of one, is of the form that Docker gives its bridges.
pub fn is_docker_bridge(name: &[u8]) -> bool {
    const ID_LENGTH: usize = 12;
    let name = name.strip_suffix(&[0]).unwrap_or(name);
    match name.strip_prefix(b"br-") {
        Some(id) => id.is_empty() || id.len() == ID_LENGTH && id.iter().all(u8::is_ascii_hexdigit),
        None => name.starts_with(b"docker"),
    }
}

/// Returns the rules that can drop packets, but name one of Docker's bridges or `subnets`, and have no counterpart for `pools`.
pub fn docker_only_rules(chains: &[ForeignChain], subnets: &[Cidr], pools: &[Cidr]) -> Vec<RulePlace> {
    let index = ChainIndex::new(chains);
    let covers_pool = |range: &Cidr| pools.iter().any(|pool| range.overlaps(pool));
    let names_docker = |test: &&Test| match test {
        Test::Iifname(name, true) | Test::Oifname(name, true) => is_docker_bridge(name),
        Test::Source(range, true) | Test::Destination(range, true) => {
            subnets.iter().any(|subnet| range.covers(subnet)) && !covers_pool(range)
        }
        _ => false,
    };
    let names_tartan = |test: &Test| match test {
        Test::Iifname(name, true) | Test::Oifname(name, true) => is_tartans(name),
        Test::Source(range, true) | Test::Destination(range, true) => covers_pool(range),
        _ => false,
    };
    let mut found = Vec::new();
    for chain in chains {
        let is_dockers = is_docker_chain(&chain.name) && chain.name != DOCKER_USER;
        let has_pool = pools.iter().any(|pool| chain.handles(pool.family()));
        if is_dockers || DOCKER_TABLES.contains(&chain.table.as_str()) || !has_pool {
            continue;
        }
        let mut candidates = 0;
        for (position, rule) in chain.rules.iter().enumerate() {
            let (named, rest): (Vec<&Test>, Vec<&Test>) = rule.tests.iter().partition(names_docker);
            let Some(end) = named.first() else { continue };
            // A rule that names Docker at both ends only separates Docker's containers from each other.
            if named.iter().any(|test| is_about_source(test) != is_about_source(end))
                || !can_drop(&index, chain, rule)
            {
                continue;
            }
            let is_counterpart = |other: &ForeignRule| {
                let is_end =
                    |test: &&Test| names_tartan(test) && is_about_source(test) == is_about_source(end);
                let is_as_wide = other.tests.iter().all(|test| is_end(&test) || rest.contains(&test));
                other.verdict == rule.verdict && is_as_wide && other.tests.iter().any(|test| is_end(&test))
            };
            candidates += 1;
            if candidates > MAX_CANDIDATES || !chain.rules.iter().any(is_counterpart) {
                found.push(chain.place(Some(position)));
            }
        }
    }
    found
}

fn is_about_source(test: &Test) -> bool {
    matches!(test, Test::Iifname(..) | Test::Source(..))
}

/// Returns true if a rule drops packets, or leads to a chain of the administrator that does.
fn can_drop(index: &ChainIndex<'_>, chain: &ForeignChain, rule: &ForeignRule) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = vec![rule];
    while let Some(rule) = pending.pop() {
        if rule.verdict == Some(Verdict::Drop) {
            return true;
        }
        if let Some(name) = rule.target()
            && !is_docker_chain(name)
            && visited.insert(name)
            && let Some(target) = index.sibling(chain, name)
        {
            pending.extend(&target.rules);
        }
    }
    false
}

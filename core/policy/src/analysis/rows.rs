//! Converts analysis results to the rows that the API returns and the command line prints.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::explain::RuleName;
use tartan_api::verb::{GraphEdge, LintRow, PartyGroup, VerdictChange};
use tartan_model::ProtocolNumber;

use super::offline::REPLICA;
use super::spans::first_port;
use super::{AddressNames, Change, Edge, Finding, OTHER_PROTOCOLS};
use crate::form::PolicyId;
use crate::ports::{ICMP, WITH_PORTS};

/// Maximum number of names listed for one group.
pub(super) const MAX_LISTED_NAMES: usize = 20;
/// Separates a DNS name from a sample address, if a change applies only where the name has such an address.
pub const AT: &str = " at ";

/// Returns a rule's name and the file location of its policy.
pub type RuleNames<'a> = &'a dyn Fn(&PolicyId, Option<usize>) -> RuleName;

impl Change {
    /// Converts the change to its API form.
    pub fn row(&self, rule_name: RuleNames<'_>, words: &AddressNames) -> VerdictChange {
        VerdictChange {
            from: group(&self.from, words),
            to: group(&self.to, words),
            protocol: if self.protocol == OTHER_PROTOCOLS {
                "other".into()
            } else {
                ProtocolNumber(self.protocol).word()
            },
            ports: format_ports(self.protocol, &self.ports),
            source_port: self.client_port,
            before: self.before,
            after: self.after,
            calls_before: self.requests_before.clone(),
            calls_after: self.requests_after.clone(),
            rule: self.decided_by.as_ref().map(|by| rule_name(&by.policy, by.rule)),
        }
    }
}

impl Finding {
    /// Converts the finding to its API form.
    pub fn row(&self, rule_name: RuleNames<'_>) -> LintRow {
        let rule = rule_name(&self.policy, self.rule);
        LintRow { code: self.code.into(), rule, message: self.message.clone(), fixes: self.fixes.clone() }
    }
}

impl Edge {
    /// Converts the edge to its API form.
    pub fn row(&self, words: &AddressNames) -> GraphEdge {
        GraphEdge {
            from: group(&self.from, words),
            to: group(&self.to, words),
            protocol: ProtocolNumber(self.protocol).word(),
            ports: format_ports(self.protocol, &self.ports),
            calls: self.requests.clone(),
            by_default: self.by_default,
        }
    }
}

/// Builds the API form of a group. Pods and nodes are listed first, because users recognize them more easily than
/// addresses.
fn group(names: &[String], words: &AddressNames) -> PartyGroup {
    let (addresses, named): (Vec<&String>, Vec<&String>) =
        names.iter().partition(|name| name.parse::<IpAddr>().is_ok());
    // Several sample addresses may represent the same range, so remove duplicates.
    let addresses: BTreeSet<&String> =
        addresses.into_iter().map(|address| words.get(address).unwrap_or(address)).collect();
    let mut namespaces = names.iter().map(|name| name.split_once('/').map(|(namespace, _)| namespace));
    let namespace = namespaces.next().flatten().filter(|first| namespaces.all(|other| other == Some(first)));
    let with_range = |name: &String| match name.split_once(AT) {
        Some((pattern, address)) => {
            format!("{pattern}{AT}{}", words.get(address).map_or(address, String::as_str))
        }
        None => name.trim_end_matches(REPLICA).to_owned(),
    };
    let mut names: Vec<String> =
        named.into_iter().map(with_range).chain(addresses.into_iter().cloned()).collect();
    names.dedup();
    PartyGroup {
        count: names.len() as u64,
        namespace: namespace.filter(|it| !it.contains(':')).map(str::to_owned),
        names: names.into_iter().take(MAX_LISTED_NAMES).collect(),
    }
}

/// Formats port ranges for display. ICMP messages appear as `TYPE` or `TYPE/CODE`. The list is empty if the range
/// covers all ICMP types, or all of another protocol without ports.
fn format_ports(protocol: u8, ports: &[(u16, u16)]) -> Vec<String> {
    let is_icmp = ICMP.contains(&protocol);
    if ports == [(first_port(protocol), u16::MAX)] && !WITH_PORTS.contains(&protocol) {
        return Vec::new();
    }
    let word = |(first, last): &(u16, u16)| {
        let [(from, first_code), (to, last_code)] = [first, last].map(|port| (port >> 8, port & 0xff));
        let (from, to) = match (is_icmp, first_code, last_code) {
            (false, ..) => (first.to_string(), last.to_string()),
            // Omit the codes if the range covers whole ICMP types.
            (true, 0, 0xff) => (from.to_string(), to.to_string()),
            (true, ..) => (format!("{from}/{first_code}"), format!("{to}/{last_code}")),
        };
        if from == to { from } else { format!("{from}-{to}") }
    };
    ports.iter().map(word).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_icmp_types_are_formatted() {
        assert_eq!(format_ports(6, &[(80, 80), (8000, 8080)]), ["80", "8000-8080"]);
        assert_eq!(format_ports(17, &[(1, u16::MAX)]), ["1-65535"]);
        assert!(
            format_ports(47, &[(0, u16::MAX)]).is_empty() && format_ports(1, &[(0, u16::MAX)]).is_empty()
        );
        let icmp = [(0, 0x07ff), (0x0800, 0x0800), (0x0d00, 0x0dff)];
        assert_eq!(format_ports(1, &icmp), ["0-7", "8/0", "13"]);
    }

    #[test]
    fn long_name_lists_are_truncated_but_counted() {
        let pods = (0..100).map(|number| format!("shop/web-{number}"));
        let names: Vec<String> = ["10.0.0.1".to_owned()].into_iter().chain(pods).collect();
        let group = group(&names, &AddressNames::new());
        assert_eq!((group.names.len(), group.count), (20, 101));
        assert_eq!(group.namespace, None, "one member is an address");
        assert_eq!(
            super::group(names.split_at(1).1, &AddressNames::new()).namespace.as_deref(),
            Some("shop")
        );
        assert_eq!(group.names.first().map(String::as_str), Some("shop/web-0"));
    }

    #[test]
    fn samples_of_the_same_range_are_listed_once() {
        let names = ["192.0.2.7", "192.0.3.0", "198.51.100.1"].map(str::to_owned);
        let words = names.iter().skip(1).map(|name| (name.clone(), "outside".to_owned())).collect();
        let group = group(&names, &words);
        assert_eq!((group.names, group.count), (vec!["192.0.2.7".to_owned(), "outside".to_owned()], 2));
    }
}

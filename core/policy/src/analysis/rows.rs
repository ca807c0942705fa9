//! Answers as other programs read them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::explain::RuleName;
use tartan_api::verb::{GraphEdge, LintRow, PartyGroup, VerdictChange};
use tartan_model::ProtocolNumber;

use super::spans::first_port;
use super::{Change, Edge, Finding, Words};
use crate::form::PolicyId;
use crate::ports::{ICMP, WITH_PORTS};

/// How many names are written out.
const NAMED: usize = 20;

/// Says what a rule is called, and where it was written.
pub type RuleNames<'a> = &'a dyn Fn(&PolicyId, Option<usize>) -> RuleName;

impl Change {
    /// The same for other programs.
    pub fn row(&self, called: RuleNames<'_>, words: &Words) -> VerdictChange {
        VerdictChange {
            from: group(&self.from, words),
            to: group(&self.to, words),
            protocol: ProtocolNumber(self.protocol).word(),
            ports: port_words(self.protocol, &self.ports),
            before: self.before,
            after: self.after,
            calls_before: self.calls_before.clone(),
            calls_after: self.calls_after.clone(),
            rule: self.by.as_ref().map(|by| called(&by.policy, by.rule)),
        }
    }
}

impl Finding {
    /// The same for other programs.
    pub fn row(&self, called: RuleNames<'_>) -> LintRow {
        let rule = called(&self.policy, self.rule);
        LintRow { code: self.code.into(), rule, message: self.message.clone() }
    }
}

impl Edge {
    /// The same for other programs.
    pub fn row(&self, words: &Words) -> GraphEdge {
        GraphEdge {
            from: group(&self.from, words),
            to: group(&self.to, words),
            protocol: ProtocolNumber(self.protocol).word(),
            ports: port_words(self.protocol, &self.ports),
            calls: self.calls.clone(),
        }
    }
}

/// Pods and nodes come first, as people know them better than addresses.
fn group(names: &[String], words: &Words) -> PartyGroup {
    let (addresses, named): (Vec<&String>, Vec<&String>) =
        names.iter().partition(|name| name.parse::<IpAddr>().is_ok());
    // Several may stand for one range.
    let addresses: BTreeSet<&String> =
        addresses.into_iter().map(|address| words.get(address).unwrap_or(address)).collect();
    let names: Vec<&String> = named.into_iter().chain(addresses).collect();
    PartyGroup { count: names.len() as u64, names: names.into_iter().take(NAMED).cloned().collect() }
}

/// Ports as people write them. Of ICMP all types need no word, others are `TYPE` or `TYPE/CODE`.
fn port_words(protocol: u8, ports: &[(u16, u16)]) -> Vec<String> {
    let is_icmp = ICMP.contains(&protocol);
    if ports == [(first_port(protocol), u16::MAX)] && !WITH_PORTS.contains(&protocol) {
        return Vec::new();
    }
    let word = |(first, last): &(u16, u16)| {
        let [(from, first_code), (to, last_code)] = [first, last].map(|port| (port >> 8, port & 0xff));
        let (from, to) = match (is_icmp, first_code, last_code) {
            (false, ..) => (first.to_string(), last.to_string()),
            // A type with all of its codes needs none of them.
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
    fn ports_are_written_as_people_do() {
        assert_eq!(port_words(6, &[(80, 80), (8000, 8080)]), ["80", "8000-8080"]);
        assert_eq!(port_words(17, &[(1, u16::MAX)]), ["1-65535"]);
        assert!(port_words(47, &[(0, u16::MAX)]).is_empty() && port_words(1, &[(0, u16::MAX)]).is_empty());
        let icmp = [(0, 0x07ff), (0x0800, 0x0800), (0x0d00, 0x0dff)];
        assert_eq!(port_words(1, &icmp), ["0-7", "8/0", "13"]);
    }

    #[test]
    fn many_names_are_counted() {
        let pods = (0..100).map(|number| format!("shop/web-{number}"));
        let names: Vec<String> = ["10.0.0.1".to_owned()].into_iter().chain(pods).collect();
        let group = group(&names, &Words::new());
        assert_eq!((group.names.len(), group.count), (20, 101));
        assert_eq!(group.names.first().map(String::as_str), Some("shop/web-0"));
    }

    #[test]
    fn addresses_that_stand_for_the_same_are_one() {
        let names = ["192.0.2.7", "192.0.3.0", "198.51.100.1"].map(str::to_owned);
        let words = names.iter().skip(1).map(|name| (name.clone(), "outside".to_owned())).collect();
        let group = group(&names, &words);
        assert_eq!((group.names, group.count), (vec!["192.0.2.7".to_owned(), "outside".to_owned()], 2));
    }
}

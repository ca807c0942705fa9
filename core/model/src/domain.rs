//! DNS names, and the patterns by which policy rules match them.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Maximum lengths of a name and of one of its labels (RFC 1035, section 2.3.4).
const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{text:?} is not a DNS name: {advice}")]
pub struct DomainError {
    text: String,
    advice: &'static str,
}

/// A DNS name in lower case, without a final dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct DomainName(Box<str>);

/// A DNS name in which one label may be `*`. That label matches one or more labels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct DomainPattern(Box<str>);

/// A policy rule's condition on the DNS name that a client resolved to get the server's address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameMatch {
    exact: BTreeSet<DomainPattern>,
    wildcards: BTreeSet<DomainPattern>,
    /// The sorted, inclusive ranges in which the server's address must be.
    pub ranges: Arc<[(IpAddr, IpAddr)]>,
}

/// A set of DNS name conditions, of which any one must match. The kernel stores the matching addresses under the set's ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameSet {
    /// A hash of `alternatives`, so that stored addresses stay valid across restarts.
    pub id: u64,
    pub alternatives: BTreeSet<Arc<NameMatch>>,
}

fn normalize(text: &str, max_wildcards: usize) -> Result<Box<str>, DomainError> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let labels = || name.split('.');
    let advice = if name.parse::<IpAddr>().is_ok()
        || name.rsplit_once('.').is_some_and(|(_, last)| last.parse::<u32>().is_ok())
    {
        "use a range for an address"
    } else if !name.is_ascii() {
        "write an international name in its ASCII form, which begins with xn--"
    } else if name.matches('*').count() > max_wildcards || labels().any(|it| it != "*" && it.contains('*')) {
        "only a rule may have a *, once and as a whole label, as in *.example.com"
    } else if labels().any(|label| label != "*" && !label.bytes().all(is_plain)) {
        "use only letters, digits, - and _, without a scheme, port or path"
    } else if name.len() > MAX_NAME || labels().any(|label| !(1..=MAX_LABEL).contains(&label.len())) {
        "a label has 1 to 63 characters, and a name at most 253"
    } else {
        return Ok(name.into());
    };
    Err(DomainError { text: text.chars().take(80).collect(), advice })
}

macro_rules! text_type {
    ($type:ident, $max_wildcards:literal) => {
        impl $type {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = DomainError;
            fn from_str(text: &str) -> Result<$type, DomainError> {
                normalize(text, $max_wildcards).map($type)
            }
        }

        impl TryFrom<String> for $type {
            type Error = DomainError;
            fn try_from(text: String) -> Result<$type, DomainError> {
                text.parse()
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

text_type!(DomainName, 0);
text_type!(DomainPattern, 1);

impl Borrow<str> for DomainPattern {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl DomainPattern {
    pub fn matches(&self, name: &DomainName) -> bool {
        // The prefix ends with a dot and the suffix begins with one, so the rest consists of whole labels.
        match self.0.split_once('*') {
            Some((prefix, suffix)) => name
                .0
                .strip_prefix(prefix)
                .and_then(|rest| rest.strip_suffix(suffix))
                .is_some_and(|it| !it.is_empty()),
            None => self.0 == name.0,
        }
    }
}

impl NameMatch {
    pub fn new(
        patterns: impl IntoIterator<Item = DomainPattern>,
        ranges: Arc<[(IpAddr, IpAddr)]>,
    ) -> NameMatch {
        let (wildcards, exact) = patterns.into_iter().partition(|pattern| pattern.0.contains('*'));
        NameMatch { exact, wildcards, ranges }
    }

    pub fn patterns(&self) -> impl Iterator<Item = &DomainPattern> {
        self.exact.iter().chain(&self.wildcards)
    }

    /// Returns true if a pattern matches one of the names.
    pub fn has_name(&self, names: &[DomainName]) -> bool {
        names.iter().any(|name| {
            self.exact.contains(name.as_str()) || self.wildcards.iter().any(|it| it.matches(name))
        })
    }

    /// Returns true if `server` is within the ranges, and a pattern matches one of `names`, the names in the DNS lookup that
    /// returned `server`.
    pub fn matches(&self, names: &[DomainName], server: IpAddr) -> bool {
        self.admits(server) && self.has_name(names)
    }

    /// Returns true if `server` is within the ranges.
    pub fn admits(&self, server: IpAddr) -> bool {
        let at = self.ranges.partition_point(|(_, last)| *last < server);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= server)
    }
}

impl NameSet {
    pub fn matches(&self, names: &[DomainName], server: IpAddr) -> bool {
        self.alternatives.iter().any(|alternative| alternative.matches(names, server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_one_or_more_whole_labels() {
        for (pattern, name, expected) in [
            ("API.example.com.", "api.Example.com", true),
            ("example.com", "api.example.com", false),
            ("*.example.com", "a.example.com", true),
            ("*.example.com", "a.b.example.com", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", "badexample.com", false),
            ("*.example.com", "a.example.com.evil.org", false),
            ("update.*.example.com", "update.eu.west.example.com", true),
            ("update.*.example.com", "update.example.com", false),
            ("www.*", "www.example.org", true),
            ("www.*", "www", false),
        ] {
            let found = pattern.parse::<DomainPattern>().unwrap().matches(&name.parse().unwrap());
            assert_eq!(found, expected, "{pattern} {name}");
        }
    }

    #[test]
    fn urls_addresses_and_partial_wildcards_are_rejected() {
        let long = "a".repeat(64);
        for text in
            ["", ".", "a..b", "https://a.b", "a.b:443", "192.0.2.1", "api-*.b", "*.*.b", "bücher.de", &long]
        {
            assert!(text.parse::<DomainPattern>().is_err(), "{text}");
        }
        assert!("*.example.com".parse::<DomainName>().is_err());
    }
}

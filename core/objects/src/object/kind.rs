//! The properties of object kinds, and how a kind is found by its name.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use super::table::CALICO;
use super::{ObjectKind, PolicyObjectKind};
use crate::label::shorten;

/// The group under which Kubernetes stores Calico's objects.
const CALICO_STORED: &str = "crd.projectcalico.org";

/// One row of the table of kinds.
pub(super) struct KindInfo {
    /// The value of the objects' `kind` field.
    pub(super) name: &'static str,
    pub(super) api_version: &'static str,
    /// The resource name in the URLs of an API server.
    pub(super) plural: &'static str,
    /// The prefix of the objects' keys in key-value stores.
    pub(super) prefix: &'static str,
    pub(super) is_namespaced: bool,
    /// The value of [`tartan_model::KNOWN_KINDS`] in the first release that had this kind.
    pub(super) generation: u32,
    /// The kind's names on the command line: singular, plural, then abbreviations.
    pub(super) words: &'static [&'static str],
}

/// The error for a string that names no supported object kind.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not an object kind that this release supports")]
pub struct UnknownKind(String);

impl ObjectKind {
    /// Returns the kind for a command-line word: a name, plural or kubectl abbreviation, optionally followed by a dot
    /// and the API group. Case is ignored.
    pub fn from_word(word: &str) -> Option<ObjectKind> {
        let word = word.to_ascii_lowercase();
        let has = |kind: &ObjectKind, word: &str| kind.words().contains(&word);
        let with_group = || {
            let (word, group) = word.split_once('.')?;
            let is_it =
                |kind: &ObjectKind| kind.is_in_group(group) && (has(kind, word) || kind.has_name(word));
            ObjectKind::ALL.into_iter().find(is_it)
        };
        ObjectKind::ALL.into_iter().find(|kind| has(kind, &word)).or_else(with_group)
    }

    /// Returns the kind for an object's `apiVersion` (if given) and `kind`. Returns `None` for a kind of another API
    /// group, even if its name is known.
    pub fn of(api_version: Option<&str>, kind: &str) -> Option<ObjectKind> {
        let group = api_version.map(group);
        // Calico stores an IPAMConfiguration under its earlier name.
        let kind = if kind == "IPAMConfig" { ObjectKind::IpamConfiguration.name() } else { kind };
        let is_in_given_group = |known: &ObjectKind| group.is_none_or(|group| known.is_in_group(group));
        ObjectKind::ALL.into_iter().find(|known| known.name() == kind && is_in_given_group(known))
    }

    /// Returns the kind's names on the command line: singular, plural, then abbreviations.
    pub const fn words(self) -> &'static [&'static str] {
        self.info().words
    }

    /// Returns true if objects of this kind belong to a namespace.
    pub const fn is_namespaced(self) -> bool {
        self.info().is_namespaced
    }

    /// Returns the value of the objects' `kind` field.
    pub const fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns the value of the objects' `apiVersion` field.
    pub const fn api_version(self) -> &'static str {
        self.info().api_version
    }

    /// Returns the kind's resource name in the URLs of an API server.
    pub const fn plural(self) -> &'static str {
        self.info().plural
    }

    /// Returns the prefix of the objects' keys in key-value stores.
    pub const fn prefix(self) -> &'static str {
        self.info().prefix
    }

    /// Returns the value of [`tartan_model::KNOWN_KINDS`] in the first release that had this kind. Agents that publish
    /// a lower value ignore objects of this kind.
    pub const fn generation(self) -> u32 {
        self.info().generation
    }

    fn is_in_group(self, other: &str) -> bool {
        let own = group(self.api_version());
        own == other || own == group(CALICO) && other == CALICO_STORED
    }

    /// Returns true if the lowercase `word` is the kind's name or plural within its API group.
    fn has_name(self, word: &str) -> bool {
        self.plural() == word || self.name().eq_ignore_ascii_case(word)
    }
}

impl From<PolicyObjectKind> for ObjectKind {
    fn from(kind: PolicyObjectKind) -> ObjectKind {
        ObjectKind::Policy(kind)
    }
}

impl PolicyObjectKind {
    /// Returns the value of the objects' `kind` field.
    pub const fn kind(self) -> &'static str {
        ObjectKind::Policy(self).name()
    }

    /// Returns the value of the objects' `apiVersion` field.
    pub const fn api_version(self) -> &'static str {
        ObjectKind::Policy(self).api_version()
    }

    /// Returns true if objects of this kind belong to a namespace.
    pub const fn is_namespaced(self) -> bool {
        ObjectKind::Policy(self).is_namespaced()
    }
}

/// Returns the group part of an API version, which is empty for Kubernetes' core group.
fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy) => "NetworkPolicy.projectcalico.org",
            kind => kind.name(),
        })
    }
}

impl FromStr for ObjectKind {
    type Err = UnknownKind;
    fn from_str(text: &str) -> Result<Self, UnknownKind> {
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind.to_string() == text);
        kind.ok_or_else(|| UnknownKind(shorten(text)))
    }
}

impl TryFrom<String> for ObjectKind {
    type Error = UnknownKind;
    fn try_from(text: String) -> Result<Self, UnknownKind> {
        text.parse()
    }
}

impl From<ObjectKind> for String {
    fn from(kind: ObjectKind) -> String {
        kind.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_kinds_share_a_word_or_a_prefix() {
        let words: Vec<&str> = ObjectKind::ALL.iter().flat_map(|kind| kind.words()).copied().collect();
        assert_eq!(words.iter().collect::<BTreeSet<_>>().len(), words.len());
        assert!(ObjectKind::ALL.iter().all(|kind| kind.words().len() > 1), "every kind has a plural");
        let prefixes: BTreeSet<&str> = ObjectKind::ALL.iter().map(|kind| kind.prefix()).collect();
        assert_eq!(prefixes.len(), ObjectKind::ALL.len());
        assert!(prefixes.iter().all(|prefix| prefix.ends_with('/')));
    }

    #[test]
    fn every_kind_is_found_by_its_names() {
        let kinds = PolicyObjectKind::ALL.map(ObjectKind::Policy);
        assert!(kinds.iter().all(|kind| ObjectKind::ALL.contains(kind)));
        for kind in ObjectKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
            assert_eq!(ObjectKind::of(Some(kind.api_version()), kind.name()), Some(kind));
            assert!(kind.words().iter().all(|word| ObjectKind::from_word(word) == Some(kind)), "{kind}");
        }
    }

    #[test]
    fn the_api_group_distinguishes_kinds_with_the_same_name() {
        let calicos = Some(ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy));
        let kubernetes = Some(ObjectKind::NetworkPolicy);
        for (version, expected) in [
            (None, kubernetes),
            (Some("networking.k8s.io/v1"), kubernetes),
            (Some("projectcalico.org/v3"), calicos),
            (Some("crd.projectcalico.org/v1"), calicos),
            (Some("cilium.io/v2"), None),
        ] {
            assert_eq!(ObjectKind::of(version, "NetworkPolicy"), expected, "{version:?}");
        }
        for (word, expected) in [
            ("networkpolicy", kubernetes),
            ("networkpolicies.networking.k8s.io", kubernetes),
            ("NetworkPolicy.projectcalico.org", calicos),
            ("networkpolicy.crd.projectcalico.org", calicos),
            ("tiers.projectcalico.org", Some(ObjectKind::Policy(PolicyObjectKind::Tier))),
            ("tiers.example.com", None),
        ] {
            assert_eq!(ObjectKind::from_word(word), expected, "{word}");
        }
        assert_eq!(ObjectKind::of(Some("serving.knative.dev/v1"), "Service"), None);
        assert_eq!(ObjectKind::of(Some("v1"), "Node"), None, "Kubernetes' Node is not Calico's Node");
    }
}

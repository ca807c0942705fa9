//! Tracks the objects that a watch has reported, so that a new list can reveal deletions that the watch missed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

/// If at least one in this many known objects disappears at once, the server must confirm the deletions.
const MASS_DELETION_DIVISOR: usize = 10;

/// The resource version of an object or list, an increasing number (Kubernetes API concepts, "Resource versions"). 0 stands for
/// a non-numeric version, which extension API servers may use, and is never compared.
pub(super) type Version = u64;

pub(super) fn version(text: &str) -> Version {
    text.parse().unwrap_or(0)
}

/// The versions of all reported objects of one kind, by name.
#[derive(Debug, Default)]
pub(super) struct Known {
    versions: BTreeMap<Box<str>, Version>,
    /// The highest resource version seen from the server.
    newest: Version,
}

impl Known {
    /// Returns the number of known objects.
    pub(super) fn count(&self) -> usize {
        self.versions.len()
    }

    pub(super) fn newest(&self) -> Version {
        self.newest
    }

    /// Records a resource version seen from the server.
    pub(super) fn advance(&mut self, version: Version) {
        self.newest = self.newest.max(version);
    }

    /// Returns true if `version` is older than a resource version that was already seen.
    pub(super) fn is_past(&self, version: Version) -> bool {
        version != 0 && version < self.newest
    }

    /// Returns true if this version of the object was already reported.
    pub(super) fn has(&self, name: &str, version: Version) -> bool {
        version != 0 && self.versions.get(name) == Some(&version)
    }

    pub(super) fn put(&mut self, name: &str, version: Version) {
        match self.versions.get_mut(name) {
            Some(known) => *known = version,
            None => drop(self.versions.insert(name.into(), version)),
        }
    }

    /// Replaces the known objects by those with these names. Their versions are unknown.
    pub(super) fn replace(&mut self, names: Vec<String>) {
        self.versions = names.into_iter().map(|name| (name.into(), 0)).collect();
    }

    /// Removes an object. Returns true if it was known.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        self.versions.remove(name).is_some()
    }

    /// Returns the names of the known objects that are not in `listed`.
    pub(super) fn missing(&self, listed: &BTreeSet<Box<str>>) -> BTreeSet<Box<str>> {
        self.versions.keys().filter(|name| !listed.contains(*name)).cloned().collect()
    }

    /// Returns true if `gone` objects are so large a share of the known objects that the server must confirm their deletion.
    pub(super) fn is_mass_deletion(&self, gone: usize) -> bool {
        gone > 0 && gone * MASS_DELETION_DIVISOR >= self.versions.len()
    }
}

/// A list of objects that is still being received.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The names of all objects received so far.
    pub(super) names: BTreeSet<Box<str>>,
    /// New and changed objects. They are held back until the list is known to be complete and not older than the known state.
    pub(super) changed: Vec<(Box<str>, Version, Box<RawValue>)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_missing_objects_and_detects_mass_deletion() {
        let mut known = Known::default();
        for number in 1..=30 {
            known.put(&format!("n{number}"), number);
        }
        let listed = (4..=30).map(|number| format!("n{number}").into()).collect();
        let missing = known.missing(&listed);
        assert_eq!(missing.iter().map(AsRef::as_ref).collect::<Vec<&str>>(), ["n1", "n2", "n3"]);
        assert!(known.is_mass_deletion(3) && !known.is_mass_deletion(2) && !known.is_mass_deletion(0));
        assert!(known.remove("n1") && !known.remove("n1"));
        assert_eq!(known.count(), 29);
    }

    #[test]
    fn only_numbers_are_compared() {
        let mut known = Known::default();
        known.advance(40);
        known.advance(12);
        assert!(known.is_past(12) && !known.is_past(40) && !known.is_past(version("12/40")));
        known.put("a", version("x"));
        assert!(!known.has("a", version("x")), "it may have changed");
        known.put("a", 41);
        assert!(known.has("a", 41) && !known.has("a", 42));
    }
}

//! Detects that a password was removed from the password file, even if that happened while the agent was stopped.
//!
//! IPsec keys stay in the kernel across an agent restart, with no record of the password that they came from. When a
//! password is removed, all keys that no new handshake has replaced must therefore be removed too.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tartan_dataplane::LINGER;
use tartan_handshake::{Moment, PasswordKeys};

/// How long peers have to negotiate new keys before the old keys are retired.
const GRACE: Duration = Duration::from_secs(5);
/// The salt that makes fingerprints differ from every key derived from the same passwords.
const SALT: &[u8; 32] = b"tartan password fingerprint, v1.";

/// Fingerprints of all passwords from which the kernel's IPsec keys may have been derived.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UsedPasswords {
    fingerprints: BTreeSet<u64>,
    /// The fingerprints of the passwords that are in the file now.
    #[serde(skip)]
    current: BTreeSet<u64>,
    /// The time at which the keys of a withdrawn password must be retired.
    #[serde(skip)]
    end_at: Option<Moment>,
    /// The time by which the retired keys have left the kernel. An agent that restarts earlier must retire them again.
    #[serde(skip)]
    gone_at: Option<Moment>,
}

impl UsedPasswords {
    /// Records the passwords that are in the file now. If one was removed, schedules the retirement of its keys.
    pub(super) fn note(&mut self, passwords: &PasswordKeys, now: Moment) {
        let keys = passwords.mesh_keys(SALT);
        self.current =
            keys.iter().filter_map(|key| key.first_chunk().copied()).map(u64::from_be_bytes).collect();
        self.fingerprints.extend(&self.current);
        self.end_at = (self.fingerprints != self.current).then(|| self.end_at.unwrap_or(now + GRACE));
        self.gone_at = None;
    }

    pub(super) fn due(&self) -> Option<Moment> {
        self.end_at.or(self.gone_at)
    }

    /// Returns true, only once, when it is time to retire the keys of a withdrawn password.
    pub(super) fn take_withdrawal(&mut self, now: Moment) -> bool {
        self.end_at.take_if(|end| *end <= now).is_some()
    }

    /// Records that the event loop has retired the keys of a withdrawn password.
    pub(super) fn note_ended(&mut self, now: Moment) {
        if self.end_at.is_none() {
            self.gone_at = Some(now + LINGER + GRACE);
        }
    }

    /// Drops the fingerprints of withdrawn passwords once their keys are out of the kernel. Returns true if it did so.
    pub(super) fn forget_withdrawn(&mut self, now: Moment) -> bool {
        let is_due = self.gone_at.take_if(|gone| *gone <= now).is_some();
        if is_due {
            self.fingerprints.clone_from(&self.current);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use tartan_handshake::PasswordFile;

    use super::*;

    /// Returns true if an agent that restarts with the password file `after` retires the keys derived from `before`.
    fn ends_keys(before: &str, after: &str) -> bool {
        let keys = |text: &str| {
            let file = PasswordFile::parse(text.as_bytes()).unwrap();
            PasswordKeys::derive(&file, &"example".parse().unwrap()).unwrap()
        };
        let mut first = UsedPasswords::default();
        first.note(&keys(before), Moment::ZERO);
        let mut second: UsedPasswords = serde_json::from_slice(&serde_json::to_vec(&first).unwrap()).unwrap();
        second.note(&keys(after), Moment::ZERO);
        assert!(!second.take_withdrawal(Moment::ZERO));
        let is_withdrawn = second.take_withdrawal(GRACE);
        assert!(!second.forget_withdrawn(Moment::from_secs(3600)), "the keys are not retired yet");
        second.note_ended(GRACE);
        assert!(second.forget_withdrawn(Moment::from_secs(3600)) && second.fingerprints == second.current);
        is_withdrawn
    }

    #[test]
    fn keys_are_retired_only_if_a_password_was_removed() {
        assert!(ends_keys("old", "new") && ends_keys("new\nold", "new"));
        assert!(!ends_keys("old", "old") && !ends_keys("old", "new\nold"));
    }
}

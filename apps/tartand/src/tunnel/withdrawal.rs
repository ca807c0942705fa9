//! Notices that a password was withdrawn, also while no agent ran.
//!
//! The kernel keeps IPsec keys across a restart of the agent, and nothing tells which password they came from. If a password is
//! gone, the keys that no new handshake has replaced must go, too.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tartan_dataplane::LINGER;
use tartan_handshake::{Moment, PasswordKeys};

/// How long peers have to agree on new keys before the old ones end.
const GRACE: Duration = Duration::from_secs(5);
/// Separates fingerprints from every key that is derived from the same passwords.
const SALT: &[u8; 32] = b"tartan password fingerprint, v1.";

/// The passwords that the kernel's keys may come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UsedPasswords {
    fingerprints: BTreeSet<u64>,
    /// The fingerprints of the passwords that are in the file now.
    #[serde(skip)]
    current: BTreeSet<u64>,
    /// When the keys of a withdrawn password are to be ended.
    #[serde(skip)]
    end_at: Option<Moment>,
    /// When they have left the kernel. Until then the next agent has to end them again.
    #[serde(skip)]
    gone_at: Option<Moment>,
}

impl UsedPasswords {
    /// Takes note of the passwords that are in the file now.
    pub(super) fn note(&mut self, passwords: &PasswordKeys, now: Moment) {
        let keys = passwords.mesh_keys(SALT);
        self.current =
            keys.iter().filter_map(|key| key.first_chunk().copied()).map(u64::from_be_bytes).collect();
        self.fingerprints.extend(&self.current);
        self.end_at = (self.fingerprints != self.current).then(|| self.end_at.unwrap_or(now + GRACE));
        self.gone_at = None;
    }

    /// The next deadline.
    pub(super) fn due(&self) -> Option<Moment> {
        self.end_at.or(self.gone_at)
    }

    /// Returns true, once, when the keys of a withdrawn password have to end.
    pub(super) fn take_withdrawal(&mut self, now: Moment) -> bool {
        self.end_at.take_if(|end| *end <= now).is_some()
    }

    /// The event loop has ended those keys.
    pub(super) fn note_ended(&mut self, now: Moment) {
        if self.end_at.is_none() {
            self.gone_at = Some(now + LINGER + GRACE);
        }
    }

    /// Forgets withdrawn passwords whose keys are gone. Returns whether it did.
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

    /// Whether an agent that starts with the second file ends the keys of one that ran with the first.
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
        assert!(!second.forget_withdrawn(Moment::from_secs(3600)), "nobody has ended the keys yet");
        second.note_ended(GRACE);
        assert!(second.forget_withdrawn(Moment::from_secs(3600)) && second.fingerprints == second.current);
        is_withdrawn
    }

    #[test]
    fn keys_end_only_if_a_password_is_gone() {
        assert!(ends_keys("old", "new") && ends_keys("new\nold", "new"));
        assert!(!ends_keys("old", "old") && !ends_keys("old", "new\nold"));
    }
}

//! Reads the passwords of BGP sessions from files that the user or Kubernetes writes on each node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tartan_bgp::{Password, PeerConfig};
use tartan_decide::BgpPeer;
use tartan_objects::secret::{self, SecretKeyRef};
use tracing::warn;

/// Interval at which the files are reread. The agent is not notified when a password changes.
const INTERVAL: Duration = Duration::from_secs(10);
/// The UTF-8 byte-order mark, which some editors write at the start of a file.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The passwords of BGP sessions, and the errors from reading them.
pub(super) struct Passwords {
    folder: PathBuf,
    known: BTreeMap<SecretKeyRef, Password>,
    /// The error for each file that could not be read at the last attempt.
    failures: BTreeMap<SecretKeyRef, String>,
    read_at: Option<Instant>,
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        Passwords::in_folder(secret::FOLDER.into())
    }

    fn in_folder(folder: PathBuf) -> Passwords {
        Passwords { folder, known: BTreeMap::new(), failures: BTreeMap::new(), read_at: None }
    }

    /// Returns the time at which the files must be reread, or `None` if no session needs a password.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.read_at
    }

    /// Reads the passwords of `peers`, and forgets all others. If a file becomes unreadable, its last password stays in
    /// use, because the file may be about to be replaced.
    pub(super) fn read<'a>(&mut self, peers: impl Iterator<Item = &'a BgpPeer>, now: Instant) {
        // Read each file only once, because all peers may share one password.
        let sources: BTreeSet<&SecretKeyRef> = peers.filter_map(|peer| peer.password.as_ref()).collect();
        self.known.retain(|source, _| sources.contains(source));
        self.failures.retain(|source, _| sources.contains(source));
        self.read_at = (!sources.is_empty()).then_some(now + INTERVAL);
        for source in sources {
            let path = source.path(&self.folder);
            match read(&path) {
                Ok(password) => {
                    self.known.insert(source.clone(), password);
                    self.failures.remove(source);
                }
                Err(error) => {
                    let is_known = self.known.contains_key(source);
                    let last = if is_known { "; the previous password stays in use" } else { "" };
                    let failure = unreadable(&path, &error) + last;
                    if self.failures.get(source) != Some(&failure) {
                        warn!("{failure}");
                    }
                    self.failures.insert(source.clone(), failure);
                }
            }
        }
    }

    /// Returns a peer's session settings, including its password. Returns `None` if a required password is unknown,
    /// because a session without it would let anyone impersonate the peer.
    pub(super) fn config(&self, peer: &BgpPeer) -> Option<PeerConfig> {
        let password = match &peer.password {
            Some(source) => Some(self.known.get(source)?.clone()),
            None => None,
        };
        Some(PeerConfig { password, ..peer.config.clone() })
    }

    /// Returns true if a peer needs a password that is unknown.
    pub(super) fn is_missing(&self, peer: &BgpPeer) -> bool {
        peer.password.as_ref().is_some_and(|source| !self.known.contains_key(source))
    }

    /// Returns the error from the last attempt to read a peer's password.
    pub(super) fn failure(&self, peer: &BgpPeer) -> Option<&str> {
        self.failures.get(peer.password.as_ref()?).map(String::as_str)
    }

    /// Returns the error that would prevent a session with `peer`, if its password is unknown and cannot be read now.
    pub(super) fn read_error(&self, peer: &BgpPeer) -> Option<String> {
        let source = peer.password.as_ref().filter(|source| !self.known.contains_key(*source))?;
        let path = source.path(&self.folder);
        read(&path).err().map(|error| unreadable(&path, &error))
    }

    /// Returns the error for each password file that could not be read.
    pub(super) fn failures(&self) -> impl Iterator<Item = &str> {
        self.failures.values().map(String::as_str)
    }
}

fn unreadable(path: &Path, error: &str) -> String {
    format!("cannot read the password in {}: {error}", path.display())
}

fn read(path: &Path) -> Result<Password, String> {
    // Read just enough bytes to detect a password that is too long.
    let longest = (BYTE_ORDER_MARK.len() + Password::MAX + b"\r\n".len() + 1) as u64;
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(longest).read_to_end(&mut text));
    read.map_err(|error| format!("{error}; create the file on this node"))?;
    let password = Password::new(without_additions(&text));
    password.ok_or_else(|| format!("it must have 1 to {} bytes (RFC 2385)", Password::MAX))
}

/// Removes what editors add to a text: a byte-order mark, and one newline at the end.
fn without_additions(text: &[u8]) -> &[u8] {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let line = text.strip_suffix(b"\r\n").or_else(|| text.strip_suffix(b"\n"));
    line.unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use std::{fs, iter};

    use tartan_rib::Bounds;

    use super::*;

    fn peer(key: &str) -> BgpPeer {
        let source = serde_json::json!({"name": "bgp", "key": key});
        let config = PeerConfig::new(65000, 10);
        let bounds = Bounds { allowed: Vec::new(), default_route: false, max_prefixes: 10 };
        BgpPeer { config, password: Some(serde_json::from_value(source).unwrap()), bounds, bfd: None }
    }

    #[test]
    fn a_file_is_read_without_what_editors_add() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("r1");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            read(&path).ok().map(|password| password.bytes().to_vec())
        };
        for text in ["s3cret", "s3cret\n", "s3cret\r\n", "\u{feff}s3cret\r\n"] {
            assert_eq!(read(text).as_deref(), Some(b"s3cret".as_slice()), "{text:?}");
        }
        assert_eq!(read(" s3 cret\r\n\n").as_deref(), Some(b" s3 cret\r\n".as_slice()));
        let longest = "x".repeat(80);
        assert_eq!(read(&format!("\u{feff}{longest}\r\n")).as_deref(), Some(longest.as_bytes()));
        for empty in ["", "\n", "\r\n", "\u{feff}\n"] {
            assert_eq!(read(empty), None, "{empty:?}");
        }
        for long in [format!("{longest}x"), format!("{longest}x\r\n"), "x".repeat(9000)] {
            assert_eq!(read(&long), None, "{long:?}");
        }
    }

    #[test]
    fn a_peer_without_its_password_gets_no_session() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("bgp/r1");
        let (mut passwords, peer, now) =
            (Passwords::in_folder(folder.path().into()), peer("r1"), Instant::now());
        passwords.read([&peer].into_iter(), now);
        assert_eq!((passwords.config(&peer), passwords.is_missing(&peer)), (None, true));
        let failure = passwords.failure(&peer).unwrap();
        assert!(failure.contains(file.to_str().unwrap()) && failure.contains("No such file"), "{failure}");
        assert_eq!(passwords.read_error(&peer).as_deref(), Some(failure));
        fs::create_dir(folder.path().join("bgp")).unwrap();
        fs::write(&file, "s3cret\n").unwrap();
        assert_eq!(passwords.read_error(&peer), None, "it can be read by now");
        passwords.read([&peer].into_iter(), now);
        let password = Password::new(b"s3cret");
        assert_eq!(passwords.config(&peer).unwrap().password, password);
        assert_eq!(passwords.failures().count(), 0);
        // The file is empty while it is being rewritten.
        fs::write(&file, "").unwrap();
        passwords.read([&peer].into_iter(), now);
        assert_eq!(passwords.config(&peer).unwrap().password, password);
        assert!(passwords.failure(&peer).unwrap().ends_with("the previous password stays in use"));
        assert_eq!(passwords.deadline(), Some(now + INTERVAL));
        passwords.read(iter::empty(), now);
        assert_eq!((passwords.deadline(), passwords.failures().count()), (None, 0));
    }
}

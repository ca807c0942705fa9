//! Passwords, the password file, and the keys derived from passwords.

use std::fmt;
use std::str::FromStr;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use ring::hkdf;
use thiserror::Error;
use zeroize::{Zeroize, Zeroizing};

/// Maximum password length in bytes.
const LONGEST: usize = 1024;
/// The third line of the file during a rotation. It marks the second line as the previous password.
const PREVIOUS_PASSWORD_MARKER: &str =
    "# The second line is the previous password: `tartan encryption rotate` removes it.";
/// Number of characters in a generated password (5 random bits each), and number of characters between hyphens.
const GENERATED_LEN: usize = 28;
const GROUP: usize = 7;

/// A password. It is zeroed on drop and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Zeroizing<String>);

impl Password {
    /// Number of random bytes that [`Password::generate`] needs.
    pub const RANDOM_BYTES: usize = GENERATED_LEN;

    /// Generates a password with 140 bits of entropy from random bytes.
    pub fn generate(random: &[u8; Self::RANDOM_BYTES]) -> Password {
        let mut text = Zeroizing::new(String::with_capacity(GENERATED_LEN + GENERATED_LEN / GROUP));
        for (place, byte) in random.iter().enumerate() {
            if place > 0 && place % GROUP == 0 {
                text.push('-');
            }
            text.extend(char::from_digit(u32::from(byte % 32), 32));
        }
        Password(text)
    }

    /// Returns the password in clear text, for writing the file or showing it to the user on request.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(hidden)")
    }
}

/// The one or two passwords that a node accepts. The node tries the first one first when it starts a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordFile {
    first: Password,
    second: Option<Password>,
    replaced: bool,
}

/// The reason why a password file is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PasswordFileError {
    /// The first line is empty.
    #[error("the first line is empty: it must contain the password")]
    Empty,
    /// A line is too long.
    #[error("line {0} is longer than {LONGEST} bytes")]
    Long(usize),
    /// The file contains invalid UTF-8 or control characters.
    #[error("it is not text: write a binary key in hexadecimal or base64")]
    Binary,
    /// The file has more than two passwords.
    #[error(
        "it has more than two lines: expected the current password and, during rotation, a second accepted one"
    )]
    Lines,
}

/// The stage of a password rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rotation {
    /// There is one password.
    None,
    /// The second line is the next password.
    Prepared,
    /// The second line is the previous password.
    Switched,
}

impl PasswordFile {
    /// Maximum file size in bytes.
    pub const MAX: usize = 4096;

    /// Creates a file with one password.
    pub fn new(password: Password) -> PasswordFile {
        PasswordFile { first: password, second: None, replaced: false }
    }

    /// Parses the contents of a password file.
    ///
    /// # Errors
    /// Fails if the file has no password or more than two, has a line that is too long, or is not text.
    pub fn parse(bytes: &[u8]) -> Result<PasswordFile, PasswordFileError> {
        let text = str::from_utf8(bytes).map_err(|_| PasswordFileError::Binary)?;
        let mut lines = text.lines();
        let first = password(1, lines.next())?.ok_or(PasswordFileError::Empty)?;
        let second = password(2, lines.next())?;
        let mut rest = lines.filter(|line| !line.is_empty());
        let replaced = match (rest.next(), rest.next()) {
            (None, _) => false,
            (Some(PREVIOUS_PASSWORD_MARKER), None) => second.is_some(),
            _ => return Err(PasswordFileError::Lines),
        };
        Ok(PasswordFile { first, second, replaced })
    }

    /// Returns the contents of the file.
    pub fn text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(Self::MAX));
        for password in self.passwords() {
            text.push_str(password.text());
            text.push('\n');
        }
        if self.replaced {
            text.push_str(PREVIOUS_PASSWORD_MARKER);
            text.push('\n');
        }
        text
    }

    /// Returns the passwords in line order.
    pub fn passwords(&self) -> impl Iterator<Item = &Password> {
        [&self.first].into_iter().chain(&self.second)
    }

    /// Returns the stage of the password rotation.
    pub fn rotation(&self) -> Rotation {
        match (&self.second, self.replaced) {
            (None, _) => Rotation::None,
            (Some(_), false) => Rotation::Prepared,
            (Some(_), true) => Rotation::Switched,
        }
    }

    /// Adds the next password as the second line. Returns `None` if there are already two passwords.
    pub fn prepare(self, next: Password) -> Option<PasswordFile> {
        self.second.is_none().then(|| PasswordFile { second: Some(next), ..self })
    }

    /// Makes the next password the current one, and keeps accepting the previous one. Returns `None` if no next password was
    /// prepared.
    pub fn switch(self) -> Option<PasswordFile> {
        let next = self.second.filter(|_| !self.replaced)?;
        Some(PasswordFile { first: next, second: Some(self.first), replaced: true })
    }

    /// Removes the previous password.
    pub fn finish(self) -> PasswordFile {
        PasswordFile::new(self.first)
    }
}

/// Parses the password on one line. Returns `None` if the line is missing or empty.
fn password(number: usize, line: Option<&str>) -> Result<Option<Password>, PasswordFileError> {
    let Some(line) = line.filter(|line| !line.is_empty()) else { return Ok(None) };
    if line.len() > LONGEST {
        return Err(PasswordFileError::Long(number));
    }
    if line.contains(|c: char| c.is_control() && c != '\t') {
        return Err(PasswordFileError::Binary);
    }
    Ok(Some(Password(Zeroizing::new(line.to_owned()))))
}

/// The id of a cluster: 1 to 64 visible ASCII characters. The same password produces different keys in different clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterId(String);

/// The error for an invalid cluster id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("a cluster id must have 1 to 64 visible ASCII characters")]
pub struct ClusterIdError;

impl ClusterId {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterId {
    type Err = ClusterIdError;
    fn from_str(text: &str) -> Result<ClusterId, ClusterIdError> {
        let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| ClusterId(text.to_owned())).ok_or(ClusterIdError)
    }
}

/// The key derived from a password for one cluster. It is as sensitive as the password, so it is zeroed on drop and never
/// printed, sent or stored.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordKey(Zeroizing<[u8; 32]>);

/// The error for a failed key derivation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot derive a key from the password")]
pub struct PasswordKeyError(#[from] argon2::Error);

impl PasswordKey {
    /// Derives the key with Argon2id (RFC 9106), using the minimum memory that OWASP recommends. This takes about 40 ms of CPU
    /// and 19 MiB of memory, so do not call it on an event loop.
    ///
    /// # Errors
    /// Fails if there is not enough memory.
    pub fn derive(password: &Password, cluster: &ClusterId) -> Result<PasswordKey, PasswordKeyError> {
        let params = Params::new(19456, 2, 1, Some(32))?;
        let mut memory = Vec::new();
        memory.try_reserve_exact(params.block_count()).map_err(|_| argon2::Error::OutOfMemory)?;
        memory.resize(params.block_count(), Block::new());
        let salt = format!("tartan-password-v1:{}", cluster.as_str());
        let mut key = Zeroizing::new([0u8; 32]);
        let hasher = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let hashed = hasher.hash_password_into_with_memory(
            password.text().as_bytes(),
            salt.as_bytes(),
            key.as_mut_slice(),
            memory.as_mut_slice(),
        );
        // Zero Argon2's working memory, because the key can be computed from its last blocks.
        memory.iter_mut().for_each(Zeroize::zeroize);
        hashed?;
        Ok(PasswordKey(key))
    }

    /// Returns the public value that takes the place of a password when nodes authenticate by their keys alone.
    fn of_node_keys() -> PasswordKey {
        PasswordKey(Zeroizing::new(*b"tartan: node keys, no password 1"))
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for PasswordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordKey(hidden)")
    }
}

/// The keys derived from the passwords in a password file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordKeys {
    first: PasswordKey,
    second: Option<PasswordKey>,
}

impl PasswordKeys {
    /// Derives the key of each password. See [`PasswordKey::derive`] for the cost.
    ///
    /// # Errors
    /// Fails if there is not enough memory.
    pub fn derive(file: &PasswordFile, cluster: &ClusterId) -> Result<PasswordKeys, PasswordKeyError> {
        let second = file.second.as_ref().map(|password| PasswordKey::derive(password, cluster));
        Ok(PasswordKeys { first: PasswordKey::derive(&file.first, cluster)?, second: second.transpose()? })
    }

    /// Returns the keys for `authentication: nodeKeys`. If this node has a password, it is the second line, so that sessions
    /// continue with peers that have not switched yet. On either line, a peer must prove the key that it has published.
    pub fn for_node_keys(passwords: Option<&PasswordKeys>) -> PasswordKeys {
        PasswordKeys { first: PasswordKey::of_node_keys(), second: passwords.map(|it| it.first.clone()) }
    }

    /// Returns keys that no peer has, for a node that needs a password and has none.
    pub fn unshared(random: [u8; 32]) -> PasswordKeys {
        PasswordKeys { first: PasswordKey(Zeroizing::new(random)), second: None }
    }

    /// Returns true if knowing these keys proves nothing, so that only a peer's published key identifies it.
    pub(crate) fn are_public(&self) -> bool {
        self.first == PasswordKey::of_node_keys()
    }

    /// Derives the gossip encryption keys from the mesh's secret, one for each password. Without the secret, encrypted gossip
    /// reveals nothing about the passwords.
    pub fn mesh_keys(&self, secret: &[u8; 32]) -> Vec<Zeroizing<[u8; 32]>> {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, secret);
        let derive = |password: &PasswordKey| {
            let mut key = Zeroizing::new([0u8; 32]);
            let purpose: &[&[u8]] = &[b"tartan-mesh-v1"];
            let prk = salt.extract(password.bytes());
            let filled = prk.expand(purpose, hkdf::HKDF_SHA256).and_then(|okm| okm.fill(key.as_mut_slice()));
            #[allow(clippy::expect_used, reason = "HKDF cannot fail for an output as long as the hash")]
            filled.expect("a key of 32 bytes");
            key
        };
        [&self.first].into_iter().chain(&self.second).map(derive).collect()
    }

    /// Returns the number of passwords: 1 or 2.
    pub(crate) fn lines(&self) -> u8 {
        1 + u8::from(self.second.is_some())
    }

    /// Returns the key for a line of the password file, counted from 1.
    pub(crate) fn get(&self, line: u8) -> Option<&PasswordKey> {
        match line {
            1 => Some(&self.first),
            2 => self.second.as_ref(),
            _ => None,
        }
    }

    /// Returns the line of the password file that has this key, counted from 1.
    pub(crate) fn line_of(&self, key: &PasswordKey) -> Option<u8> {
        (1..=self.lines()).find(|line| self.get(*line) == Some(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<String>, PasswordFileError> {
        let file = PasswordFile::parse(text.as_bytes())?;
        Ok(file.passwords().map(|password| password.text().to_owned()).collect())
    }

    #[test]
    fn a_file_has_one_password_or_two() {
        assert_eq!(parsed("old").unwrap(), ["old"]);
        assert_eq!(parsed("old\n\n").unwrap(), ["old"]);
        assert_eq!(parsed(" old pass \r\nnew\r\n").unwrap(), [" old pass ", "new"], "without line ends");
        let long = "x".repeat(LONGEST + 1);
        for (text, error) in [
            ("", PasswordFileError::Empty),
            ("\n", PasswordFileError::Empty),
            ("\nnew\n", PasswordFileError::Empty),
            ("a\nb\nc\n", PasswordFileError::Lines),
            ("a\0b", PasswordFileError::Binary),
            (&format!("a\n{long}"), PasswordFileError::Long(2)),
        ] {
            assert_eq!(parsed(text), Err(error), "{text:?}");
        }
        assert_eq!(PasswordFile::parse(&[0xff; 32]), Err(PasswordFileError::Binary));
    }

    #[test]
    fn a_change_of_the_password_has_three_steps() {
        let read = |file: &PasswordFile| PasswordFile::parse(file.text().as_bytes()).unwrap();
        let [old, new] = [1, 2].map(|byte| Password::generate(&[byte; Password::RANDOM_BYTES]));
        let file = PasswordFile::new(old.clone());
        assert_eq!((read(&file), file.rotation()), (file.clone(), Rotation::None));
        assert_eq!(file.clone().switch(), None);

        let file = file.prepare(new.clone()).unwrap();
        assert_eq!((read(&file), file.rotation()), (file.clone(), Rotation::Prepared));
        assert_eq!(file.clone().prepare(old.clone()), None);

        let file = file.switch().unwrap();
        assert_eq!((read(&file), file.rotation()), (file.clone(), Rotation::Switched));
        assert_eq!(file.passwords().collect::<Vec<_>>(), [&new, &old]);
        assert_eq!(file.clone().switch(), None, "a second switch is refused");

        assert_eq!(file.finish(), PasswordFile::new(new));
    }

    #[test]
    fn a_generated_password_has_every_random_bit() {
        let mut random = [0; Password::RANDOM_BYTES];
        random.iter_mut().zip(0..).for_each(|(byte, value)| *byte = value);
        assert_eq!(Password::generate(&random).text(), "0123456-789abcd-efghijk-lmnopqr");
        assert!(parsed(Password::generate(&[255; Password::RANDOM_BYTES]).text()).is_ok());
    }

    /// The expected value was computed with Python's `hmac`, using HMAC-SHA256 as in RFC 5869.
    #[test]
    fn each_password_has_a_key_for_gossip() {
        let file = PasswordFile::parse(b"correct horse battery staple\nnew").unwrap();
        let keys = PasswordKeys::derive(&file, &"example".parse().unwrap()).unwrap();
        let of_mesh = keys.mesh_keys(&std::array::from_fn(|at| at as u8));
        let first: String = of_mesh[0].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(first, "b3573ed2dd0e952c9fff0eb3a8151033bbe4f53d1ed298097cae0a5282a8da2d");
        assert_eq!(of_mesh.len(), 2);
        assert!(of_mesh[1] != of_mesh[0] && keys.mesh_keys(&[7; 32])[0] != of_mesh[0]);
    }

    #[test]
    fn secrets_are_not_printed() {
        let file = PasswordFile::parse(b"planted\nplanted too").unwrap();
        let key = PasswordKey::derive(&file.first, &"example".parse().unwrap()).unwrap();
        let shown = format!("{file:?} {key:?}");
        assert!(!shown.contains("planted") && shown.contains("PasswordKey(hidden)"), "{shown}");
    }

    #[test]
    fn a_cluster_id_is_short_and_visible() {
        let is_taken = |text: &str| text.parse::<ClusterId>().is_ok();
        assert!(is_taken("example") && is_taken(&"x".repeat(64)));
        assert!(!is_taken("") && !is_taken("a b") && !is_taken("ä") && !is_taken(&"x".repeat(65)));
    }
}

//! The TCP MD5 password of a BGP session.

use std::fmt;

/// A password with which both sides sign their packets (TCP MD5, RFC 2385). It is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Box<[u8]>);

impl Password {
    /// Maximum password length in bytes that the kernel accepts (`TCP_MD5SIG_MAXKEYLEN`).
    pub const MAX: usize = 80;

    /// Creates a password. Returns `None` unless it has 1 to 80 bytes.
    pub fn new(bytes: &[u8]) -> Option<Password> {
        (1..=Self::MAX).contains(&bytes.len()).then(|| Password(bytes.into()))
    }

    /// Returns the password's bytes, to pass to the kernel.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_has_1_to_80_bytes_and_is_not_printed() {
        let is_taken = |length: usize| Password::new(&vec![b'x'; length]).is_some();
        assert_eq!([0, 1, 80, 81].map(is_taken), [false, true, true, false]);
        let password = Password::new(b"s3cret").unwrap();
        assert_eq!(password.bytes(), b"s3cret");
        assert_eq!(format!("{password:?}"), "Password(hidden)");
    }
}

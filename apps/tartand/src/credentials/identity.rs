//! The node's private keys, which identify it to other nodes in handshakes and in WireGuard.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail};
use tartan_handshake::Identity;
use zeroize::Zeroizing;

use crate::node::random;

const KEY: &str = "sleeve.key";

/// Reads the node's static key, or generates and saves one if the file is missing.
///
/// # Errors
/// Fails if the file cannot be read or written, or does not contain a valid key.
pub(crate) fn identity(state_dir: &Path) -> anyhow::Result<Identity> {
    Ok(Identity::new(*private_key(&state_dir.join(KEY))?))
}

/// Reads an X25519 private key, or generates and saves one if the file is missing.
///
/// # Errors
/// Fails like [`identity`].
pub(crate) fn private_key(path: &Path) -> anyhow::Result<Zeroizing<[u8; 32]>> {
    match fs::read(path).map(Zeroizing::new) {
        Ok(bytes) => match <[u8; 32]>::try_from(bytes.as_slice()) {
            Ok(private) => Ok(Zeroizing::new(private)),
            Err(_) => bail!(
                "{} is not a valid key: expected 32 bytes; remove it to generate a new one",
                path.display()
            ),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut private = Zeroizing::new([0; 32]);
            random(private.as_mut_slice())?;
            tartan_files::replace(path, private.as_slice(), 0o600)
                .with_context(|| format!("cannot write {}", path.display()))?;
            Ok(private)
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_node_keeps_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let key = identity(folder.path()).unwrap().public();
        assert_eq!(identity(folder.path()).unwrap().public(), key);
        let mode = fs::metadata(folder.path().join(KEY)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        fs::write(folder.path().join(KEY), "short").unwrap();
        assert!(identity(folder.path()).is_err(), "an invalid key must not be replaced");
    }
}

//! Reads this node's password file. Callers poll it, because users and Kubernetes change it without notification.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tartan_handshake::PasswordFile;
use tracing::{info, warn};
use zeroize::Zeroizing;

/// The last valid contents of the password file, and the error of the latest read if it failed.
#[derive(Debug)]
pub(crate) struct Passwords {
    path: PathBuf,
    known: Option<PasswordFile>,
    failure: Option<String>,
}

impl Passwords {
    /// Creates an empty state. The file is not read until [`Passwords::read`] is called.
    pub(crate) fn new(path: PathBuf) -> Passwords {
        Passwords { path, known: None, failure: None }
    }

    pub(crate) fn known(&self) -> Option<&PasswordFile> {
        self.known.as_ref()
    }

    /// Returns a warning if every user of this machine can read the file.
    pub(crate) fn exposure(&self) -> Option<String> {
        let permits_others =
            |path: &Path, bit: u32| path.metadata().is_ok_and(|it| it.permissions().mode() & bit != 0);
        let mut folders = self.path.ancestors().skip(1);
        let is_exposed =
            permits_others(&self.path, 0o004) && folders.all(|folder| permits_others(folder, 0o001));
        let path = self.path.display();
        is_exposed.then(|| {
            format!("every user of this machine can read the password; restrict it: chmod 600 {path}")
        })
    }

    /// Returns the error of the latest read, if it failed.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Reads the file if it exists, for a node that needs no password. Nothing about it counts as a failure.
    pub(crate) fn read_optional(&mut self) {
        self.known = read(&self.path).ok().or(self.known.take());
        self.failure = None;
    }

    /// Reads the file. If it is missing or invalid, as during a replacement, the previous passwords stay in use.
    pub(crate) fn read(&mut self) {
        let failure = match read(&self.path) {
            Ok(file) => {
                if self.known.as_ref().is_some_and(|known| *known != file) {
                    info!("the passwords in {} have changed", self.path.display());
                }
                if self.known.replace(file).is_none() {
                    self.exposure().iter().for_each(|warning| warn!("{warning}"));
                }
                None
            }
            Err(error) => {
                let last = if self.known.is_some() { "; the previous password stays in use" } else { "" };
                Some(format!("cannot read the password in {}: {error}{last}", self.path.display()))
            }
        };
        if failure != self.failure {
            failure.iter().for_each(|failure| warn!("{failure}"));
            self.failure = failure;
        }
    }
}

fn how_to_create(path: &Path) -> String {
    // The kubelet sets this variable in every pod.
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        return "create the Secret: tartan encryption password ./password; kubectl --namespace tartan-system create secret \
                generic encryption --from-file=./password"
            .into();
    }
    format!(
        "copy it from another node, or create the first one: tartan encryption password {}",
        path.display()
    )
}

fn read(path: &Path) -> Result<PasswordFile, String> {
    // Read one byte more than the limit, to detect a file that is too long.
    let longest = PasswordFile::MAX + 1;
    let mut text = Zeroizing::new(Vec::with_capacity(longest));
    let read: io::Result<usize> =
        File::open(path).and_then(|file| file.take(longest as u64).read_to_end(&mut text));
    read.map_err(|error| match error.kind() {
        ErrorKind::NotFound => format!("there is no such file; {}", how_to_create(path)),
        _ => error.to_string(),
    })?;
    if text.len() == longest {
        return Err(format!("it is longer than {} bytes", PasswordFile::MAX));
    }
    PasswordFile::parse(&text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn previous_passwords_stay_in_use_while_the_file_is_invalid() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        let mut passwords = Passwords::new(path.clone());
        passwords.read();
        assert_eq!(passwords.known(), None);
        assert!(
            passwords.failure().unwrap().ends_with(&format!("tartan encryption password {}", path.display()))
        );
        fs::write(&path, "old\nnew\n").unwrap();
        passwords.read();
        let both = PasswordFile::parse(b"old\nnew").unwrap();
        assert_eq!((passwords.known(), passwords.failure()), (Some(&both), None));
        for unusable in [String::new(), "x".repeat(9000)] {
            fs::write(&path, unusable).unwrap();
            passwords.read();
            assert_eq!(passwords.known(), Some(&both));
            assert!(passwords.failure().unwrap().ends_with("the previous password stays in use"));
        }
    }
}

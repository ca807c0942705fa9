//! A bearer token that is read from a file, such as a pod's service account token, which the kubelet replaces about once an
//! hour.
//!
//! The `kube` crate rereads such a file only once a minute, so requests would fail for that long after a token is revoked. Here
//! every request reads the file. That is cheap, because watches last for minutes and agents send few requests.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use http::HeaderValue;
use kube::config::AuthInfo;
use parking_lot::Mutex;

use crate::ConfigError;

/// A token file, and the last token that was read from it.
pub(crate) struct TokenFile {
    path: PathBuf,
    last: Mutex<HeaderValue>,
}

impl TokenFile {
    /// Opens the token file that the credentials name. Returns `None` if they name no file, or contain a token or password,
    /// which takes precedence.
    pub(crate) fn open(credentials: &AuthInfo) -> Result<Option<TokenFile>, ConfigError> {
        let has_others = credentials.token.is_some() || credentials.password.is_some();
        let Some(path) = credentials.token_file.as_ref().filter(|_| !has_others) else { return Ok(None) };
        let path = PathBuf::from(path);
        match read(&path) {
            Ok(header) => Ok(Some(TokenFile { path, last: Mutex::new(header) })),
            Err(source) => Err(ConfigError::Token { path, source }),
        }
    }

    /// Returns the value of the header `Authorization`. While the file is missing or empty, the last token is used
    /// (kubernetes/kubernetes#68164).
    pub(crate) fn header(&self) -> HeaderValue {
        let mut last = self.last.lock();
        if let Ok(header) = read(&self.path) {
            *last = header;
        }
        last.clone()
    }
}

fn read(path: &Path) -> io::Result<HeaderValue> {
    let text = fs::read_to_string(path)?;
    let token = Some(text.trim()).filter(|token| !token.is_empty());
    let header = token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
    let mut header =
        header.ok_or_else(|| io::Error::other("the file must contain the token on a single line"))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_token_is_used_while_the_file_has_none() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let credentials = AuthInfo { token_file: Some(path.display().to_string()), ..AuthInfo::default() };
        assert!(matches!(TokenFile::open(&credentials), Err(ConfigError::Token { .. })));
        fs::write(&path, "first\n").unwrap();
        let file = TokenFile::open(&credentials).unwrap().unwrap();
        assert_eq!(file.header(), "Bearer first");
        fs::write(&path, "second").unwrap();
        assert_eq!(file.header(), "Bearer second");
        fs::write(&path, "").unwrap();
        assert_eq!(file.header(), "Bearer second");
        fs::remove_file(&path).unwrap();
        assert_eq!(file.header(), "Bearer second");
    }
}

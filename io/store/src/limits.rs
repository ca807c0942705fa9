//! Size limits that every driver enforces, so that an object fits either in all stores or in none.

use crate::StoreError;

/// The prefix of private keys, which lists and watches with an empty prefix do not see. It is the last printable ASCII
/// character, so private keys sort last.
pub const PRIVATE: &str = "~";
/// Maximum length of a key, lease name or lease holder, in bytes.
pub const KEY_MAX: usize = 512;

/// Maximum length of a value, in bytes. It is below etcd's limit of 1.5 MiB per request.
pub const VALUE_MAX: usize = 1 << 20;

/// Checks a key, a lease's name or its holder.
///
/// # Errors
/// Returns [`StoreError::BadKey`] unless `key` is 1 to [`KEY_MAX`] bytes of printable ASCII.
pub fn check_key(key: &str) -> Result<(), StoreError> {
    if key.is_empty() { Err(bad(key)) } else { check_prefix(key) }
}

/// Checks a prefix, which may be empty.
///
/// # Errors
/// Returns [`StoreError::BadKey`] unless `prefix` is 0 to [`KEY_MAX`] bytes of printable ASCII.
pub fn check_prefix(prefix: &str) -> Result<(), StoreError> {
    let printable = prefix.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if printable && prefix.len() <= KEY_MAX { Ok(()) } else { Err(bad(prefix)) }
}

/// Checks the size of a value that will be stored under `key`.
///
/// # Errors
/// Returns [`StoreError::TooLarge`] if the value has more than [`VALUE_MAX`] bytes.
pub fn check_value(key: &str, value: &[u8]) -> Result<(), StoreError> {
    if value.len() <= VALUE_MAX {
        return Ok(());
    }
    Err(StoreError::TooLarge { key: key.to_owned(), size: value.len() })
}

/// Builds a `BadKey` error. The key is truncated, because the message is shown in a terminal.
fn bad(key: &str) -> StoreError {
    StoreError::BadKey { key: key.chars().take(64).collect() }
}

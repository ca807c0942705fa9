//! This node's credentials: its static key, and the passwords that it shares with other nodes.

mod identity;
mod password;

use tartan_handshake::{ClusterId, PasswordFile, PasswordKeys};

pub(crate) use identity::{identity, private_key};
pub(crate) use password::Passwords;

/// Derives a cluster's keys from the passwords. This takes 40 ms of CPU per password, and 20 MB of heap that only
/// [`tartan_kernel::trim_heap`] returns to the system.
///
/// # Errors
/// Fails if `cluster` is not a valid cluster ID, or if there is not enough memory.
pub(crate) fn password_keys(file: &PasswordFile, cluster: &str) -> anyhow::Result<PasswordKeys> {
    Ok(PasswordKeys::derive(file, &cluster.parse::<ClusterId>()?)?)
}

//! Random names and secrets.

use anyhow::{Context, Result};

/// Returns 32 random hexadecimal digits.
///
/// # Errors
/// Fails if the kernel cannot provide random bytes.
pub(crate) fn hex_digits() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("cannot get random bytes from the kernel")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

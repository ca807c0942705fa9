//! Names and secrets that nobody has chosen.

use anyhow::{Context, Result};

/// 32 random hexadecimal digits.
///
/// # Errors
/// When the kernel has no random numbers to read.
pub(crate) fn hex_digits() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("cannot get random bytes from the kernel")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

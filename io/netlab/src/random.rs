//! Names and secrets that nobody has chosen.

use std::fs::File;
use std::io::Read;

use anyhow::{Context, Result};

/// 32 random hexadecimal digits.
///
/// # Errors
/// When the kernel has no random numbers to read.
pub(crate) fn hex_digits() -> Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .context("cannot read /dev/urandom")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

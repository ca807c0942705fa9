//! Fuzz tests of the code that handles untrusted input. They check these properties:
//!
//! - Text is either rejected with an error position, or accepted with one unambiguous meaning.
//!
//! - The BGP speaker follows the RFCs, whatever a peer sends.
//!
//! - An attacker in the middle of a handshake gets no keys without the password.
//!
//! - The userspace tunnel (sleeve) passes only valid packets to the kernel, whatever a peer sends.
//!
//! - Mesh nodes keep working, whatever a hostile member sends.
//!
//! - Only a trusted resolver's DNS answer allows an address, whatever packets a pod receives.
//!
//! - A proxy's path prefix rule admits only paths below the prefix, however a client encodes the path.
//!
//! Run as plain tests, they try the seeds in `__fuzz__` and random bytes. To run coverage-guided fuzzing on a single test, use
//! `cargo bolero test -p tartan-fuzz text::selectors --sanitizer NONE -T 10m`.
//!
//! They are in a separate package because `cargo bolero` instruments every test in a package, and a test that is not a fuzz
//! harness fails to link.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests fail by panicking"
)]

// See Cargo.toml.
use {bolero as _, proptest as _};

#[cfg(test)]
mod bgp;
#[cfg(test)]
mod handshake;
#[cfg(test)]
mod lookups;
#[cfg(test)]
mod mesh;
#[cfg(test)]
mod paths;
#[cfg(test)]
mod text;
#[cfg(test)]
mod tunnel;

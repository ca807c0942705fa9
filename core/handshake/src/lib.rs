//! Handshakes between nodes that have the same password, or that know each other's public keys. The crate does no I/O.
//!
//! [`Engine`] receives datagrams, the time and the configuration of peers. It returns datagrams to send, and a [`Protection`]
//! for each peer: the keys for encrypting and decrypting packets. It has no socket and no clock, and derives all random numbers
//! from its seed.
//!
//! - A password can only be guessed online. Each guess needs a handshake, and an address that keeps failing is limited to one
//!   per second.
//! - Each handshake produces new keys. Nodes rekey after an hour, or when the password file changes.
//! - The password file ([`PasswordFile`]) has one or two lines, so that the password can be rotated one node at a time.
//! - Both sides coordinate each step of enabling encryption, disabling it and rekeying, so that no packet is lost.
//!
//! The crate zeroes the secrets that it holds, but `snow` and `spake2` do not zero theirs. Process memory may therefore contain
//! keys of finished handshakes, and values derived from the password.

mod config;
mod cookie;
mod dial;
mod engine;
mod exchange;
mod failure;
mod half_open;
mod identity;
mod incoming;
mod keys;
mod outgoing;
mod packet;
mod password;
mod payload;
mod peer;
mod random;
mod rate_limit;
mod resend;
mod session;
mod trial;

use std::time::Duration;

pub use config::Config;
pub use engine::{Counters, Engine, Output, PeerReport};
pub use failure::Failure;
pub use identity::Identity;
pub use keys::{Agreement, Ciphers, DirectionKeys, ESP_WINDOW, PeerKeys, SLEEVE_WINDOW};
pub use packet::FIRST_BYTE;
pub use password::{
    ClusterId, ClusterIdError, Password, PasswordFile, PasswordFileError, PasswordKey, PasswordKeyError,
    PasswordKeys, Rotation,
};
pub use peer::{PeerConfig, Protection};
pub use trial::TrialReport;

/// A monotonic timestamp: the time since a fixed point in the past.
pub type Moment = Duration;

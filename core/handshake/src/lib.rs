//! Handshakes between nodes that have the same password, or that know each other's public keys. The crate does no I/O.
//!
//! [`Engine`] takes in datagrams, the time, and what the cluster says of peers. It gives back datagrams to send, and for
//! each peer a [`Protection`]: the keys to seal packets with, and those to accept. It has no socket, no clock and no source
//! of random numbers but its seed.
//!
//! - A password can only be guessed online: a guess takes a handshake, and an address gets one a second.
//! - Each handshake gives new keys. The next one follows after an hour, or when the password file changes.
//! - The password file has one line or two ([`PasswordFile`]), so that the password can change node by node.
//! - Both sides agree on each step from plain packets to sealed ones and back, and from keys to keys, so that none is lost.
//!
//! The crate wipes the secrets that it holds. `snow` and `spake2` do not wipe theirs: the memory of a process that has
//! shaken hands may contain keys of finished handshakes, and what was derived from the password.

mod config;
mod cookie;
mod dial;
mod engine;
mod exchange;
mod failure;
mod guesses;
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

/// A moment: the time since a fixed one before everything else.
pub type Moment = Duration;

//! A BGP speaker (RFC 4271) without I/O.
//!
//! [`Speaker`] takes in what connections report, the bytes that arrive on them, and the time. It gives back what to do:
//! connect, send, close; and which routes to use ([`Output`]). It has no socket, no clock and no source of random
//! numbers.
//!
//! - [`Session`] is the state machine of one peer, with the collision of two connections.
//! - [`Table`] holds the paths that peers announce, and selects the best.
//! - [`filter`] decides which routes pass between a peer and the speaker.
//! - [`bfd`] notices within a second when a peer is gone.
//! - The other types are messages and their parts, as they are on the wire.

mod attribute;
pub mod bfd;
mod capability;
mod choice;
pub mod filter;
mod message;
mod notification;
mod open;
mod password;
mod path;
mod path_list;
mod prefix;
mod refresh;
mod report;
mod role;
mod session;
mod speaker;
mod table;
mod update;
mod wire;

use std::time::Duration;

pub use attribute::{AnyCommunity, Attributes, Community, LargeCommunity, Origin, Segment};
pub use capability::{Capabilities, GracefulRestart};
pub use choice::Rejection;
pub use message::{Frame, HEADER, MAX_MESSAGE, Message};
pub use notification::{Cease, Notification};
pub use open::Open;
pub use password::Password;
pub use path::{Path, PeerFacts, PeerId};
pub use prefix::Nlri;
pub use refresh::Refresh;
pub use report::PathReport;
pub use role::Role;
pub use session::{
    ConnectionId, Down, NO_ANSWER, Negotiated, Session, SessionConfig, SessionInput, SessionOutput, State,
};
pub use speaker::{
    Export, LearnedRoute, NextHopMode, Output, PeerConfig, PeerReport, SessionChange, Speaker, SpeakerConfig,
};
pub use table::{BestPaths, Table};
pub use update::{Decoding, Update, encode_updates};

/// A moment: the time since a fixed one before everything else.
pub type Moment = Duration;

/// The number of an autonomous system.
pub type Asn = u32;

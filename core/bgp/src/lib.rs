//! A BGP speaker (RFC 4271) without I/O.
//!
//! The inputs of [`Speaker`] are connection events, received bytes, and the current time. Its outputs ([`Output`]) tell the
//! caller to connect, send or close, and which routes to use. It has no socket, no clock and no source of random numbers.
//!
//! - [`Session`] is the state machine for one peer, including the resolution of connection collisions.
//! - [`Table`] holds the paths that peers announce, and selects the best.
//! - [`filter`] accepts, rejects or modifies the routes exchanged with a peer.
//! - [`bfd`] detects within a second that a peer is unreachable.
//! - The other types represent BGP messages and their fields.

mod attribute;
mod best_path;
pub mod bfd;
mod capability;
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
pub use best_path::Rejection;
pub use capability::{Capabilities, GracefulRestart};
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

/// A point in time, as the duration since an arbitrary fixed start.
pub type Moment = Duration;

/// The number of an autonomous system.
pub type Asn = u32;

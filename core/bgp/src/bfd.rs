//! Bidirectional Forwarding Detection (RFC 5880) over a single hop (RFC 5881), without I/O.
//!
//! Both sides send small packets several times a second, and detect within a second that the peer's packets have stopped. BGP's
//! hold timer needs 90 seconds to detect the same failure.
//!
//! - [`Session`] is the state machine between two systems, in asynchronous mode, without authentication or echo.
//! - [`Monitor`] holds the sessions with all peers, and reports when a peer becomes unreachable or reachable again.

mod monitor;
mod packet;
mod session;

pub use monitor::{Failure, Monitor, MonitorOutput, Watch};
pub use packet::{Packet, State};
pub use session::{Session, Timing};

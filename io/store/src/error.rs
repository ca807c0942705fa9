//! The error type of store operations.

use std::error::Error;
use std::time::Duration;

use crate::{KEY_MAX, Revision, VALUE_MAX};

/// The error of a store operation, shared by all drivers.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another writer changed the key first.
    #[error("{key} {}; read it again and retry", found_text(*.found))]
    Conflict {
        key: String,
        /// The key's current revision, or `None` if the key does not exist.
        found: Option<Revision>,
    },

    /// Another holder has the lease, and it has not expired.
    #[error("{name} is held by {holder} for {} more; wait, stop that holder, or take over", seconds(*.expires_in))]
    Held {
        /// The name of the lease.
        name: String,
        /// The current holder of the lease.
        holder: String,
        /// Time until the lease expires, unless it is renewed.
        expires_in: Duration,
    },

    /// The lease was released, or another holder took it.
    #[error("{holder} no longer holds {name}; the lease was lost")]
    LeaseLost {
        /// The name of the lease.
        name: String,
        /// The holder that lost the lease.
        holder: String,
    },

    /// The watch has fallen further behind than the store's change history reaches.
    #[error("the store's change history no longer reaches back to the last read; list again")]
    Compacted,

    /// The key, prefix, lease name or holder has an invalid length or invalid characters.
    #[error("{key:?} is not a valid key: use 1 to {KEY_MAX} bytes of printable ASCII")]
    BadKey {
        /// The first 64 characters of the invalid text.
        key: String,
    },

    /// The value exceeds the size limit.
    #[error("the value of {key} has {size} bytes; the limit is {VALUE_MAX}")]
    TooLarge {
        key: String,
        /// The value's size in bytes.
        size: usize,
    },

    /// The store rejected this change, but still accepts other changes.
    #[error("{key} cannot be changed")]
    Refused {
        key: String,
        /// The reason for the rejection, and how to fix it.
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },

    /// The store is unreachable, or failed internally.
    #[error("{store}")]
    Unavailable {
        /// The URL of the store.
        store: String,
        /// The underlying error.
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
}

fn found_text(found: Option<Revision>) -> String {
    match found {
        Some(revision) => format!("exists, last changed by revision {revision}"),
        None => "does not exist".to_owned(),
    }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

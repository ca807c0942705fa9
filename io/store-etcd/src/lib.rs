//! The etcd backend: implements [`tartan_store::Store`] over the v3 API with a small client of its own (decision 8).
//!
//! All of Tartan's keys share one prefix. Below it, `entry/…` holds the entries, `holder/…` and `alive/…` hold the leases, and
//! `store` is a marker that identifies this store. The trait is synchronous: a dedicated thread runs the async runtime, so
//! callers need none. Every call has a deadline, and moves to the next endpoint if one does not respond.

mod client;
mod config;
mod fault;
mod history;
mod lease;
mod store;
mod watch;
mod wire;

pub use config::{ConfigError, EtcdFiles, EtcdUrl};
pub use store::Etcd;

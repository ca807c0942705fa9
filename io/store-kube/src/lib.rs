//! The Kubernetes API as the cluster's store.
//!
//! A [`KubeClient`] has a thread with a runtime of its own, so that nobody else needs one. [`KubeClient::watch`] reports every
//! object of a kind and every change, whatever the API server does meanwhile; the other functions are single requests that are
//! waited for.
//!
//! An answer that is empty, cut off or older than what is known takes nothing away: what a list lacks counts as deleted only if
//! the list is whole and newer, and if it is much of what was known, once the server has confirmed it.

mod api;
mod client;
mod config;
mod connection;
mod error;
mod pause;
mod resource;
mod token;
mod watch;

pub use client::KubeClient;
pub use config::{ConfigError, KubeConfig};
pub use error::{KubeError, Refusal};
pub use pause::Pauses;
pub use resource::Resource;
pub use serde_json::value::RawValue;
pub use watch::Event;

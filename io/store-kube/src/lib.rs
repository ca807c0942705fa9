//! A client that uses the Kubernetes API as the cluster's datastore.
//!
//! A [`KubeClient`] runs its own async runtime on a background thread, so callers need none. [`KubeClient::watch`] reports
//! every object of a kind and every change, even across API server outages. The other functions are single blocking requests.
//!
//! A response that is empty, truncated or older than the known state never removes objects. An object that is missing from a
//! list counts as deleted only if the list is complete and newer. If many known objects are missing, the server must also
//! confirm their deletion.

mod api;
mod backoff;
mod client;
mod config;
mod connection;
mod error;
mod resource;
mod token;
mod watch;

pub use backoff::Pauses;
pub use client::KubeClient;
pub use config::{ConfigError, KubeConfig};
pub use error::{KubeError, Refusal};
pub use resource::Resource;
pub use serde_json::value::RawValue;
pub use watch::{Event, Pause, Report};

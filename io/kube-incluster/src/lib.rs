//! Serves the containers beside the agent in Kubernetes: a few requests to the API server, and the agent's metrics over TLS.
//!
//! Requests carry the token of the pod's service account. The agent itself watches the API through another, much larger crate.

mod access;
mod api;
mod metrics;

pub use api::{ApiError, ApiServer};
pub use metrics::{MetricsError, MetricsServer};

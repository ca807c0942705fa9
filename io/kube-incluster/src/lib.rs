//! Support for the agent's sidecar containers in Kubernetes: a small API client, and a server that exposes the agent's metrics
//! over TLS.
//!
//! Requests use the token of the pod's service account. The agent itself watches the API through a different, much larger
//! crate.

mod access;
mod api;
mod metrics;

pub use api::{ApiError, ApiServer};
pub use metrics::{MetricsError, MetricsServer};

//! The objects that users write, and their parsers: ClusterNetwork and the kinds of Kubernetes, Calico and Istio.
//!
//! Stores keep these objects as JSON, so field names must not change. [`object`] has the table of all kinds.

pub mod admin_policy;
pub mod apiserver;
mod bgp;
pub mod calico;
pub mod change;
pub mod cluster_policy;
pub mod core_v1;
pub mod egress;
pub mod endpoint;
mod erased;
pub mod flannel;
pub mod http;
pub mod istio;
pub mod label;
pub mod meta;
pub mod network;
pub mod object;
pub mod policy;
pub mod secret;
pub mod service;
mod written;

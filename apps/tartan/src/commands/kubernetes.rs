//! Kubernetes support: generates the manifest, and implements the commands that its helper containers run next to the agent.

#[cfg(test)]
mod chart;
mod cluster_pools;
mod find_api_server;
mod first_network;
mod helm_history;
mod install_cni;
mod load_balancer_role;
mod manifest;
mod metrics;
mod network_update;
mod pod_settings;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod schemas;
mod template;
mod values;
mod verdict;

pub(crate) use find_api_server::{FindApiServer, find_api_server};
pub(crate) use first_network::{CreateNetwork, create_network};
pub(crate) use install_cni::{InstallCni, install_cni, install_plugin};
pub(crate) use manifest::{Manifest, print_manifest};
pub(crate) use metrics::{ServeMetrics, serve_metrics};

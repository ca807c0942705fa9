//! The values that the Kubernetes manifest passes to the agent. They are environment variables and not configuration
//! keys, so that an agent of an earlier release ignores them.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

/// The variables that the manifest sets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct ManifestVariables {
    /// The Node's `InternalIP`. It is empty until a cloud provider has set it.
    #[arg(long, env = "TARTAN_NODE_IP", hide = true)]
    node_ip: Option<String>,
    /// The node's directory of CNI plugins, which the pod has at `/opt/cni/bin`.
    #[arg(long, env = "TARTAN_HOST_CNI_BIN_DIR", hide = true)]
    pub host_cni_bin_dir: Option<PathBuf>,
    /// The node's directory of network configurations, which the pod has at `cni_config_dir`.
    #[arg(long, env = "TARTAN_HOST_CNI_CONF_DIR", hide = true)]
    pub host_cni_conf_dir: Option<PathBuf>,
    /// The file with the manifest's ClusterNetwork.
    #[arg(long, env = "TARTAN_MANIFEST_NETWORK", hide = true)]
    pub manifest_network: Option<PathBuf>,
}

impl ManifestVariables {
    pub(super) fn node_ip(&self) -> Option<IpAddr> {
        self.node_ip.as_ref()?.parse().ok()
    }
}

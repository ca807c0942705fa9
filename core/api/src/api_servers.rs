//! The files in a node's state directory that list addresses of the Kubernetes API server, one `HOST:PORT` per line. Without
//! kube-proxy, its cluster IP works only after the agent has reached it.

use std::path::{Path, PathBuf};

/// The endpoints of the Service `kubernetes`, as the agent last saw them.
pub const SAVED: &str = "api-servers";
/// The address that the kubelet uses.
pub const OF_KUBELET: &str = "api-server-of-kubelet";

/// Returns the files in the order in which they are tried. `variable` looks up the pod's environment.
pub fn files(state_dir: &Path, variable: impl Fn(&str) -> Option<String>) -> Vec<PathBuf> {
    // The kubelet sets both to the cluster IP. They differ if the user has named the server.
    let is_named = variable("KUBERNETES_PORT_443_TCP_ADDR") != variable("KUBERNETES_SERVICE_HOST");
    [SAVED, OF_KUBELET].into_iter().filter(|_| !is_named).map(|name| state_dir.join(name)).collect()
}

//! Access to running pods, so that tests can send traffic from and to them.

use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result};
use tartan_kernel::netns;
use tartan_model::PodName;
use tartan_netlab::matrix::Subject;
use tartan_netlab::respond::Responder;

use super::Cluster;

/// A running pod that has its own network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningPod {
    /// The pod's namespace and name.
    pub name: PodName,
    /// The name of the pod's node.
    pub node: String,
    /// The pod's addresses, as the CNI plugin returned them to the runtime.
    pub addresses: Vec<IpAddr>,
    /// The path of the pod's network namespace.
    pub netns: PathBuf,
}

impl Cluster {
    /// Returns the running pods of a namespace, sorted by name. Pods on the host network are omitted.
    ///
    /// # Errors
    /// Fails if a container runtime does not respond, or if a pod exits during the call.
    pub fn running(&self, namespace: &str) -> Result<Vec<RunningPod>> {
        let mut pods = Vec::new();
        for node in self.nodes() {
            let runtime = node.cri()?;
            for pod in runtime.list()?.iter().filter(|pod| pod.is_ready && pod.namespace == namespace) {
                let details = runtime.details(&pod.id).with_context(|| format!("pod {}", pod.name))?;
                if details.addresses.is_empty() {
                    continue;
                }
                pods.push(RunningPod {
                    name: format!("{namespace}/{}", pod.name).parse()?,
                    node: node.name().into(),
                    addresses: details.addresses,
                    netns: node.netns_of(details.pid)?,
                });
            }
        }
        pods.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(pods)
    }
}

impl RunningPod {
    /// Starts a responder in the pod that answers with the pod's name on TCP and UDP ports 80 and 81, like the pods of `tartan
    /// lab`. It runs until this process exits.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub fn answer(&self) -> Result<()> {
        let netns = netns::open(&self.netns)?;
        let responder = netns::run_in(netns.as_fd(), || Responder::bind(self.name.clone()))??;
        thread::spawn(|| responder.serve());
        Ok(())
    }

    /// Returns the pod as a source and destination for a connectivity matrix.
    ///
    /// # Errors
    /// Fails if the pod has exited.
    pub fn subject(&self) -> Result<Subject> {
        let netns = netns::open(&self.netns)?;
        Ok(Subject { name: self.name.clone(), netns, addresses: self.addresses.clone() })
    }
}

//! The warnings of `policy lint` about objects that allow more than with Felix, or that lack `types`. They go to
//! standard error and change no exit code, because these objects are valid.

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_policy::analysis::{FelixWarning, OfflineCluster};

use crate::client::agent::Agent;
use crate::output::say;

/// The kinds that the warnings depend on.
const KINDS: [ObjectKind; 11] = [
    ObjectKind::NetworkPolicy,
    ObjectKind::Node,
    ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::GlobalNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::ClusterNetworkPolicy),
    ObjectKind::Policy(PolicyObjectKind::Tier),
    ObjectKind::Policy(PolicyObjectKind::NetworkSet),
    ObjectKind::Policy(PolicyObjectKind::GlobalNetworkSet),
    ObjectKind::Policy(PolicyObjectKind::HostEndpoint),
    ObjectKind::Policy(PolicyObjectKind::Profile),
    ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration),
];

/// Prints the warnings for a cluster's objects.
pub(super) fn warn_of_cluster(agent: &Agent) {
    let mut objects = Vec::new();
    for kind in KINDS {
        let listed: Result<Vec<Object>> = agent.ask(&Request::Get { kind, name: None });
        match listed {
            Ok(listed) => objects.extend(listed),
            Err(error) => {
                return say(format_args!("warning: the policies were not compared with Felix: {error:#}"));
            }
        }
    }
    warn(&OfflineCluster::new(&objects));
}

/// Prints the warnings for the objects in files.
pub(super) fn warn(site: &OfflineCluster) {
    for FelixWarning { object, allows_more, message } in site.felix_warnings() {
        let subject = if allows_more { "allows more than Felix: " } else { "" };
        say(format_args!("warning: {object}: {subject}{message}"));
    }
}

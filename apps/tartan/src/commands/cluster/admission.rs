//! The ValidatingAdmissionPolicy that limits each agent to the objects of its own node.

use tartan_api::rpc::Failure;

use crate::client::kubectl::Kubectl;

const KINDS: &str = "validatingadmissionpolicybinding,validatingadmissionpolicy";
const NAME: &str = "tartan-agents";
/// The policy that keeps the CRDs from being deleted together with the manifest.
const CRD_PROTECTION: &str = "tartan-crds";

/// Returns a warning if the admission policy is missing or cannot be checked.
pub(crate) fn warning(cluster: &Kubectl) -> Option<String> {
    let risk = "so root on one node can change the records and keys of all nodes";
    match cluster.run(&["get", KINDS, NAME, "--output=name"], &[]) {
        Ok(_) => None,
        Err(failure) if lacks_kind(&failure) => {
            Some(format!("Kubernetes before 1.30 has no admission policies, {risk}"))
        }
        Err(failure) if failure.message.contains("(NotFound)") => Some(format!(
            "the admission policy {NAME} is missing, {risk}; apply the manifest without admissionPolicy=false"
        )),
        Err(failure) => Some(format!("cannot check the admission policy {NAME}: {}", failure.message)),
    }
}

/// Deletes the admission policies that the cluster has.
pub(super) fn remove(cluster: &Kubectl) -> Result<(), Failure> {
    let found = match cluster
        .run(&["get", KINDS, NAME, CRD_PROTECTION, "--ignore-not-found", "--output=name"], &[])
    {
        Err(failure) if lacks_kind(&failure) => return Ok(()),
        found => found?,
    };
    for object in String::from_utf8_lossy(&found).lines() {
        cluster
            .run(&["patch", object, "--type=merge", "--patch", r#"{"metadata":{"finalizers":null}}"#], &[])?;
        cluster.run(&["delete", object, "--ignore-not-found"], &[])?;
    }
    Ok(())
}

fn lacks_kind(failure: &Failure) -> bool {
    failure.message.contains("doesn't have a resource type")
}

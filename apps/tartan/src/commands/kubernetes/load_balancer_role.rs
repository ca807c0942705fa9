//! Gives agents the permission to write the status of Services, in clusters where Tartan assigns LoadBalancer addresses.

use serde_json::{Value, json};
use tartan_kube_incluster::{ApiError, ApiServer};

use crate::client::kubectl::{NAMESPACE, items};

const BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/tartan-load-balancer";
const POOLS: [&str; 2] = ["/apis/crd.projectcalico.org/v1/ippools", "/apis/projectcalico.org/v3/ippools"];

/// Binds the `tartan-load-balancer` role to the agents' service account if an IPPool allows LoadBalancer addresses. Returns
/// true if such a pool exists and the role is now bound.
///
/// # Errors
/// Fails if the API server is unreachable or rejects a request.
pub(super) fn grant_if_needed(api: &ApiServer) -> Result<bool, ApiError> {
    for path in POOLS {
        let pools = match api.list(path) {
            // The IPPool CRD is not installed (404), or Calico's own API server is down (503).
            Err(ApiError::Refused { status: 404 | 503, .. }) => continue,
            listed => listed?,
        };
        if pools.iter().any(|pool: &Value| items(pool, "/spec/allowedUses").any(|it| it == "LoadBalancer")) {
            let agents = json!({"kind": "ServiceAccount", "name": "tartan", "namespace": NAMESPACE});
            return api.patch(BINDING, &json!({"subjects": [agents]})).map(|()| true);
        }
    }
    Ok(false)
}

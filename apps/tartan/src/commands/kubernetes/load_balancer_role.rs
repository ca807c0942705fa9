//! Gives agents the permission to write the status of Services, in clusters where Tartan assigns LoadBalancer addresses.

use serde_json::{Value, json};
use tartan_kube_incluster::{ApiError, ApiServer};

use crate::client::kubectl::{NAMESPACE, items};

const BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/tartan-load-balancer";
const POOLS: [&str; 2] = ["/apis/crd.projectcalico.org/v1/ippools", "/apis/projectcalico.org/v3/ippools"];

/// Binds the role to the agents if an IPPool has addresses for load balancers. Returns true if it did.
///
/// # Errors
/// Fails if the API server is unreachable or refuses.
pub(super) fn grant_if_needed(api: &ApiServer) -> Result<bool, ApiError> {
    for path in POOLS {
        let pools = match api.list(path) {
            // The cluster lacks this kind, or Calico's own API server is down.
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

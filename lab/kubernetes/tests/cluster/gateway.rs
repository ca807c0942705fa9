//! Tests an egress gateway in a cluster that runs kube-proxy.

use crate::common::Shared;
use crate::common::gateway::check_egress_gateway;

#[test]
fn selected_pods_leave_with_the_egress_address() {
    Shared::find().inspect(check_egress_gateway);
}

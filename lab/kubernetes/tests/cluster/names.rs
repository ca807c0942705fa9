//! Tests policy rules that match DNS names, in a cluster that runs kube-proxy.

use crate::common::Shared;
use crate::common::names::check_rules_by_name;

#[test]
fn rules_by_name_follow_coredns() {
    Shared::find().inspect(check_rules_by_name);
}

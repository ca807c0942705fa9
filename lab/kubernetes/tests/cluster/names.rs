//! Rules by DNS name beside kube-proxy.

use crate::common::Shared;
use crate::common::names::check_rules_by_name;

#[test]
fn rules_by_name_follow_coredns() {
    Shared::find().inspect(check_rules_by_name);
}

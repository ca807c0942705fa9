//! Detects kube-proxy on this node, and removes the rules that it has left.

use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::services::RemovedRules;
use tartan_decide::World;

use super::Services;
use crate::reply::{error_chain, failure};

const METRICS_PORT: u16 = 10_249;

/// Returns true if a program listens on the default port of kube-proxy's metrics.
pub(super) fn serves_metrics() -> bool {
    TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, METRICS_PORT).into(), Duration::from_millis(50)).is_ok()
}

/// Fails if Services on this node still depend on kube-proxy's rules, or if it would write them again.
pub(crate) fn check_removal(world: &World, services: &Services) -> Result<(), Failure> {
    if !world.services.is_loaded() {
        Err(failure(
            FailureCode::Invalid,
            "Tartan does not handle Services on this node; set spec.services: true first",
        ))
    } else if services.kube_proxy_runs() {
        Err(failure(FailureCode::Invalid, "kube-proxy still runs on this node; remove it first"))
    } else {
        Ok(())
    }
}

pub(crate) fn remove_rules() -> Result<RemovedRules, Failure> {
    let removed = tartan_kernel::remove_kube_proxy_rules()
        .map_err(|error| failure(FailureCode::TryAgain, error_chain(&error)))?;
    let has_table = |file: &&str| {
        std::fs::read_to_string(file).is_ok_and(|names| names.lines().any(|name| name == "nat"))
    };
    let has_legacy = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"].iter().any(has_table);
    let has_ipvs = nix::net::if_::if_nametoindex("kube-ipvs0").is_ok();
    let mut note = None;
    if has_ipvs || has_legacy && removed == 0 {
        note =
            Some("rules in iptables-legacy and IPVS are not removed; reboot the node to remove them".into());
    }
    Ok(RemovedRules { removed, note })
}

//! The one list of tests that do not run. Any other test that skips itself counts as failed.

use anyhow::{Result, ensure};

use super::Test;
use super::settings::Settings;
use crate::kubeadm::{Families, ProxyMode};

struct Skip {
    /// Parts of the names of the tests.
    names: &'static [&'static str],
    applies: fn(&Settings) -> bool,
    reason: &'static str,
}

const SKIPS: &[Skip] = &[
    Skip {
        names: &["Internet connection", "Provider:GCE", "DNS configMap"],
        applies: |_| true,
        reason: "aims at the internet or a cloud provider",
    },
    Skip { names: &["recreate its iptables"], applies: |_| true, reason: "needs SSH access to cloud nodes" },
    Skip { names: &["PerformanceDNS"], applies: |_| true, reason: "measures CoreDNS with 10,000 Services" },
    Skip {
        names: &["kube-proxy urls", "KubeProxyNFAcct", "restarting kube-proxy"],
        applies: |_| true,
        reason: "tests kube-proxy's own ports, metrics or pods",
    },
    Skip { names: &["[Alpha]"], applies: |_| true, reason: "needs an alpha feature of Kubernetes" },
    Skip {
        names: &["node-Service: sctp", "node-pod communication: sctp"],
        applies: |_| true,
        reason: "disabled in the suite, which cannot send SCTP from a node",
    },
    Skip {
        names: &["[Feature:IPv6DualStack]"],
        applies: |settings| settings.family != Families::Dual,
        reason: "needs --family dual",
    },
    Skip {
        names: &["between pods on multiple nodes when using Prefer", "or fall back to same zone"],
        applies: |settings| settings.workers < 6,
        reason: "needs --workers 6",
    },
    Skip {
        names: &["] LoadBalancers"],
        applies: |settings| settings.proxy != ProxyMode::None,
        reason: "needs --proxy none: beside kube-proxy, Tartan announces addresses only by BGP",
    },
    Skip {
        names: &["cleanup finalizer"],
        applies: |_| true,
        reason: "Tartan sets no finalizer on LoadBalancer Services",
    },
    Skip {
        names: &["HealthCheckNodePort correctly"],
        applies: |settings| settings.preset != "calico",
        reason: "on an overlay, a node that calls its own node port appears with its tunnel address",
    },
    Skip {
        names: &["switch session affinity for LoadBalancer service with Local"],
        applies: |_| true,
        reason: "with ARP and the traffic policy Local, only one node's pods get traffic",
    },
];

/// Returns all tests of the suites, with the reason for each skip.
///
/// # Errors
/// Fails if an entry of the list matches no test. A renamed test that aims outside the lab would otherwise run.
pub(super) fn mark(names: &[String], settings: &Settings) -> Result<Vec<Test>> {
    for part in SKIPS.iter().flat_map(|skip| skip.names) {
        let is_used = names.iter().any(|name| name.contains(part));
        ensure!(is_used, "no test's name contains `{part}`; update the list in {}", file!());
    }
    Ok(names.iter().map(|name| Test { name: name.clone(), skip_reason: reason(name, settings) }).collect())
}

fn reason(name: &str, settings: &Settings) -> Option<&'static str> {
    for skip in SKIPS {
        if (skip.applies)(settings) && skip.names.iter().any(|part| name.contains(part)) {
            return Some(skip.reason);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(preset: &str, family: Families) -> Settings {
        Settings { preset: preset.into(), family, proxy: ProxyMode::None, workers: 3, set: vec![] }
    }

    #[test]
    fn skips_depend_on_the_cluster_but_not_on_policy() {
        let runs = |name, preset, family| reason(name, &settings(preset, family)).is_none();
        assert!(runs("[Feature:IPv6DualStack] a", "canal", Families::Dual));
        assert!(!runs("[Feature:IPv6DualStack] a", "canal", Families::Ipv6));
        assert!(!runs("provides an Internet connection", "canal", Families::Dual));
        assert!(runs("[sig-network] Netpol a [Feature:NetworkPolicy]", "flannel", Families::Ipv4));
    }

    #[test]
    fn a_renamed_test_stops_the_run() {
        let settings = settings("canal", Families::Dual);
        let mut names: Vec<_> =
            SKIPS.iter().flat_map(|skip| skip.names).map(|part| part.to_string()).collect();
        assert!(mark(&names, &settings).is_ok());
        names[0] = "reaches the web".into();
        assert!(mark(&names, &settings).is_err());
    }
}

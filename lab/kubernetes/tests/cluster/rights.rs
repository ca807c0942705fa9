//! Tests that agents have no more Linux capabilities and API permissions than they use.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use tartan_kubernetes::run;
use tartan_scenarios::holds_within;

use crate::common::{Shared, WAIT_TIMEOUT};

/// CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW and CAP_SYS_ADMIN (capabilities(7)).
const CAPABILITIES: u64 = 1 << 10 | 1 << 12 | 1 << 13 | 1 << 21;
/// Resources and verbs that agents do not use in this cluster while it is healthy.
/// `apps/tartand/tests/integration/kube/rights.rs` checks that agents use all their permissions.
const RARE: [&str; 8] =
    ["addressblocks", "blockaffinities", "delete", "endpoints", "events", "get", "ipamblocks", "services"];
/// The API groups that agents read only in a cluster with a waypoint.
const OF_WAYPOINTS: [&str; 4] = [
    "networking.istio.io",
    "gateway.networking.k8s.io",
    "gateway.networking.x-k8s.io",
    "inference.networking.k8s.io",
];
/// The prefix of the pseudo-resources for tiered policies. Only Calico's own API server checks permissions on them.
const TIER_PREFIX: &str = "tier.";

#[test]
fn agents_have_four_capabilities() {
    let Some(cluster) = Shared::find() else { return };
    // Prints the status file of each process named `tartand` (proc_pid_status(5)).
    let script = "for each in /proc/[0-9]*; do
        [ \"$(cat $each/comm 2>/dev/null)\" != tartand ] || cat $each/status; done";
    for node in cluster.nodes() {
        let status = run(&mut node.command(&["sh", "-c", script]).unwrap()).unwrap();
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or_else(|| panic!("no {name} in {status:?}")).trim().to_owned()
        };
        for set in ["CapEff:", "CapPrm:", "CapBnd:"] {
            assert_eq!(u64::from_str_radix(&field(set), 16).unwrap(), CAPABILITIES, "{set}");
        }
        assert_eq!([field("NoNewPrivs:"), field("Seccomp:")], ["1", "2"]);
    }
}

#[test]
fn agents_use_all_their_common_api_permissions() {
    let Some(cluster) = Shared::find() else { return };
    // The audit log already has the agents' startup requests. Trigger the remaining ones: publishing a pod, and checking which
    // nodes are alive.
    let pods = cluster.namespace("rights");
    pods.pods(&["one@n1"]);
    cluster.ok(&["tartan", "nodes"]);
    let roles = [("clusterrole", "default"), ("role", "kube-node-lease")].map(|(kind, namespace)| {
        let role = cluster.ok(&["get", kind, "tartan", "--namespace", namespace, "--output=json"]);
        serde_json::from_str::<Value>(&role).unwrap()
    });
    let rules = roles.iter().flat_map(|role| role["rules"].as_array().unwrap());
    let rules = rules.filter(|rule| !OF_WAYPOINTS.iter().any(|group| rule["apiGroups"][0] == *group));
    let granted: Vec<Right> = rules.flat_map(Right::in_rule).collect();
    let log = cluster.control().folder().join("audit.log");
    let mut unused = Vec::new();
    holds_within(WAIT_TIMEOUT, || {
        let log = fs::read_to_string(&log).unwrap();
        // The last line may be incomplete.
        let requests = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let used: BTreeSet<[String; 3]> = requests.map(|request| asked(&request)).collect();
        unused = granted.iter().filter(|right| !right.is_in(&used)).collect();
        unused.is_empty()
    });
    assert!(unused.is_empty(), "granted, and never used: {unused:#?}");
}

/// A permission: a verb on a resource, which may be in any of several API groups.
#[derive(Debug)]
struct Right {
    groups: Vec<String>,
    resource: String,
    verb: String,
}

impl Right {
    fn in_rule(rule: &Value) -> Vec<Right> {
        let texts = |key: &str| -> Vec<String> {
            let list = rule[key].as_array().into_iter().flatten().map(|text| text.as_str().unwrap());
            let is_usual = |text: &&str| !RARE.contains(text) && !text.starts_with(TIER_PREFIX);
            list.filter(is_usual).map(str::to_owned).collect()
        };
        let (groups, verbs) = (texts("apiGroups"), texts("verbs"));
        let mut rights = Vec::new();
        for resource in &texts("resources") {
            for verb in &verbs {
                let (groups, resource, verb) = (groups.clone(), resource.clone(), verb.clone());
                rights.push(Right { groups, resource, verb });
            }
        }
        rights
    }

    fn is_in(&self, used: &BTreeSet<[String; 3]>) -> bool {
        let is_used = |verb: &str| {
            let right = |group: &String| [group.clone(), self.resource.clone(), verb.to_owned()];
            self.groups.iter().any(|group| used.contains(&right(group)))
        };
        let also = match self.verb.as_str() {
            // A server-side apply that creates an object needs both `create` and `patch`, but the audit log records only
            // `patch`.
            "create" => "patch",
            // Newer servers stream the initial list within the watch, and agents probe for undefined kinds with only a watch.
            "list" => "watch",
            _ => return is_used(&self.verb),
        };
        is_used(&self.verb) || is_used(also)
    }
}

/// Returns the API group, resource and verb of a request in the audit log (`audit.k8s.io/v1`).
fn asked(request: &Value) -> [String; 3] {
    let text = |path: &str| request.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
    let resource = match text("/objectRef/subresource") {
        part if part.is_empty() => text("/objectRef/resource"),
        part => format!("{}/{part}", text("/objectRef/resource")),
    };
    [text("/objectRef/apiGroup"), resource, text("/verb")]
}

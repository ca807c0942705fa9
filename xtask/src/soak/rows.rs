//! The list of long tests for `cargo xtask soak`. Each row selects some tests and states what they need.

use std::path::Path;

use anyhow::Result;
use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::{envoy, kernels, kubernetes, releases};

/// One entry of the soak run: a group of tests that CI runs only briefly or not at all.
pub(super) struct Row {
    /// The name that selects this row with `--only`.
    pub(super) name: &'static str,
    /// The description shown in `--help` and in the results table.
    pub(super) what: &'static str,
    /// The name of the cargo test target.
    pub(super) program: &'static str,
    /// The test filter: a substring of the names of the tests to run.
    pub(super) tests: &'static str,
    /// The name and value of an environment variable that makes the tests do more than in CI.
    pub(super) variable: Option<(&'static str, &'static str)>,
    /// Whether the tests assert Tartan's timing guarantees.
    pub(super) is_timed: bool,
    /// Builds or downloads what the tests need in addition to the workspace's programs.
    pub(super) prepare: fn(&Path) -> Result<()>,
    /// Whether to use a release build, because the tests measure time or are CPU-intensive.
    pub(super) is_optimized: bool,
}

/// The test program whose tests print their own rows for the results table.
const SOAK: &str = "soak";
/// The name and value of the environment variable that sets `fastPath: off` in every lab.
const NO_FAST_PATH: (&str, &str) = ("LAB_FAST_PATH", "off");

const ROWS: &[Row] = &[
    row("pairs", "10 million random pairs of objects and flow: compiled policies against the reference")
        .of("policy-integration", "engine::")
        .with("TARTAN_POLICY_CASES", "100000")
        .optimized(),
    row("calls", "1 million random calls: verdicts of kernel and authorizer against the reference")
        .of("policy-integration", "the_kernel_and_then_the_proxy")
        .with("TARTAN_POLICY_CASES", "100000")
        .optimized(),
    row("sets", "500 random sets of policies of all languages: packets and `explain` against the reference")
        .of("policy", "random")
        .with("TARTAN_POLICY_SETS", "500"),
    row("replacements", "an identity, and then the policy table, is replaced 1,000 times: no packet gets a wrong verdict")
        .of("kernel-integration", "policy::replacement::replacing_")
        .with("TARTAN_REPLACEMENTS", "1000"),
    row("forecasts", "200 random changes of policies: `plan` predicts the effect on packets and connections")
        .of("policy", "predictions::")
        .with("TARTAN_FORECASTS", "200"),
    row("checks", "2,000 random edits: `plan --check` never passes if `explain` gives another verdict")
        .of("decide-integration", "checks::")
        .with("TARTAN_CHECKS", "2000")
        .optimized(),
    row("changes", "51 seeded changes of 32 policies in SQLite, etcd and a mesh: no packet leaks or is lost")
        .of("policy", "atomic::changes_neither")
        .with("TARTAN_CHANGES", "17"),
    row("explain", "100 seeded sets of policies with Services, names and sets: `explain` and `plan` agree with packets")
        .of("services", "explained::random_")
        .with("TARTAN_EXPLAIN_SEEDS", "50"),
    row("promises", "100 seeded mixes of features and faults: security holds, and reports are true")
        .of("promises", "guarantees_hold")
        .with("TARTAN_PROMISE_SEEDS", "100"),
    row("promises-off", "the promises across features with `fastPath: off`")
        .of("promises", "guarantees_hold")
        .with(NO_FAST_PATH.0, NO_FAST_PATH.1),
    row("guards-off", "the tests of the guards with `fastPath: off`")
        .of("guards", "")
        .with(NO_FAST_PATH.0, NO_FAST_PATH.1),
    row("policy-off", "the policy cases and random policy sets with `fastPath: off`")
        .of("policy", "")
        .with(NO_FAST_PATH.0, NO_FAST_PATH.1),
    row("cached-kills", "100 agents killed under cached TCP and UDP flows: no packet is lost")
        .of("fast_path", "killed_agents")
        .with("TARTAN_FAST_PATH_KILLS", "100"),
    row("crowded", "with 100,000 conntrack entries, a CNI DEL takes at most twice as long, and delays no ADD at another address by more than 50 ms")
        .of("verdicts", "crowded::"),
    row("differential", "100 seeds of traffic and changes have the same outcome with and without the fast path")
        .of("fast_path", "differential::generated")
        .with("TARTAN_DIFFERENTIAL_SEEDS", "0..100"),
    row("cached-debian", "the fast path on Debian's kernels: forwarding, NAT, resets, policy, IPsec, flowtables and a full conntrack table")
        .of("fast_path", "debian::a_short_lab")
        .needs(kernels::run),
    row("flows-debian", "the flow log on Debian's kernels: pods, verdicts and bytes, with and without the fast path")
        .of("flows", "records::connections_are_recorded_on_debian")
        .needs(kernels::run),
    row("page", "the page of `tartan ui` responds within a second, also with 500 workloads; writes target/screenshots")
        .of("flows", "screenshots::"),
    row("page-outage", "the page shows a failing server within 10 s").of("flows", "shows_within_ten_seconds").timed(),
    row("read-only", "an agent refuses a read-only state directory within 5 s").of("life", "a_read_only_state").timed(),
    row(
        "cached-virtio",
        "the fast path between two virtual machines with virtio cards, with offloads on and off",
    )
    .of("fast_path", "virtio::two_machines")
    .needs(kernels::run),
    row(
        "withdrawn",
        "IPsec keys are removed if their password was replaced while no agent ran, on Debian's kernels",
    )
    .of("sleeve", "withdrawn_password")
    .needs(kernels::run),
    row("firewalls", "12 real firewalls: a client that cannot reach Docker's ports cannot reach Tartan's")
        .of("runtimes", "firewalls::")
        .with("TARTAN_FIREWALLS", "all")
        .needs(kernels::run),
    row("power-cuts", "Caddy on three Docker hosts: each loses power, and all boot in every order")
        .of("manual", "reverse_proxy")
        .with("TARTAN_ALL_CUTS", "1")
        .needs(kernels::run),
    row("late-store", "three hosts with systemd lose power, and etcd's host boots 80 s late")
        .of(SOAK, "booted::power_cut_with_a_late_store"),
    row("firewall-steps", "the printed steps for the real firewalld and ufw, and then `join`")
        .of(SOAK, "booted::the_printed_firewall_steps_let_a_host_join"),
    row("advertisements", "hosts learn the same IPv6 routes and addresses with Tartan: the kernel, networkd and NetworkManager")
        .of(SOAK, "advertisements::hosts_learn_the_same_routes_and_addresses"),
    row("hails", "100 bursts of 12 random faults on a node, routed and bridged: everything is repaired")
        .of("drills", "bursts_of_random_damage")
        .with("TARTAN_HAILS", "100"),
    row("encrypted", "100 agents killed while encryption is required: no packet between nodes is readable")
        .of("sleeve", "nothing_is_readable")
        .with("TARTAN_ENCRYPTED_KILLS", "100")
        .timed(),
    row("sleeve", "pods of each family, bridged and routed, with the sleeve as the only path: guards and policy hold")
        .of("sleeve", "sleeve_as_only_path")
        .with("TARTAN_SLEEVE_NETWORKS", "6")
        .timed(),
    row("mesh", "1,000 agents of a mesh killed: no address given twice, no packet lost by VXLAN")
        .of("mesh", "no_address_is_assigned_twice")
        .with("TARTAN_MESH_KILLS", "1000"),
    row("partitions", "10,000 partitions of simulated meshes: no address given twice")
        .of("sim-integration", "mesh::no_address_is_allocated_twice")
        .with("TARTAN_MESH_RUNS", "1000"),
    row("members", "1,000 simulated nodes in a mesh: the cost per node is no higher than with 10, new nodes are known in 5 s")
        .of("sim-integration", "mesh::a_large_mesh_has_low_traffic")
        .with("TARTAN_MESH_NODES", "1000"),
    row("gossip", "simulated meshes of 10 to 1,000 nodes: idle traffic grows at most logarithmically")
        .of("sim-integration", "costs::"),
    row("health", "1,000 simulated agents: no write while idle, and none that agents watch when 40 nodes fail")
        .of("sim-integration", "health::")
        .with("TARTAN_HEALTH_AGENTS", "1000"),
    row("relays", "nodes cut off from each other in a mesh: others relay within 3 s, with each encryption")
        .of("mesh", "relay::")
        .with("TARTAN_EACH_ENCRYPTION", "1"),
    row(
        "forgotten",
        "nodes come back to a mesh that has forgotten them, with each encryption: no packet lost",
    )
    .of("mesh", "forgotten::"),
    row("debian", "Debian's kernels, or else the sleeve, encrypt while passwords change and agents die")
        .of("sleeve", "debians_kernels")
        .needs(kernels::run),
    row("shared-key", "IPsec keys are removed if two nodes publish the same key, on Debian's kernels")
        .of("sleeve", "a_shared_key_ends_ipsec")
        .needs(kernels::run),
    row("wireguard", "WireGuard on Debian's kernels, with and without ESP: kills, faults, repairs and removals")
        .of("sleeve", "wireguard::wireguard_")
        .needs(kernels::run),
    row("openvswitch", "Open vSwitch on Debian's kernels: policy holds, known flows outlive the agent")
        .of("mesh", "known_flows")
        .needs(kernels::run),
    row("outages", "the Kubernetes API is down, slow or rejects requests for a minute each: no packet is lost")
        .of("cluster", "outage")
        .with("TARTAN_OUTAGE", "60")
        .needs(image),
    row("told", "all NetworkPolicy scenarios, applied with kubectl on real kubelets")
        .of("policy", "stories::policy_scenarios_pass_on_kubernetes")
        .with("TARTAN_ALL_STORIES", "1")
        .needs(image),
    row("older", "Kubernetes 1.20 returns bad responses, gets CRDs late, and requires new tokens: policies hold")
        .of("api", "kubernetes_1_20")
        .needs(image)
        .timed(),
    row("newest", "the current API server returns bad responses: policies hold, and are exact 5 s afterwards")
        .of("api", "in_force_and_agents_recover")
        .needs(image)
        .timed(),
    row("kinds", "agents that have run for a minute follow a newly defined kind within seconds")
        .of("api", "defined_late")
        .needs(image),
    row("writes", "other nodes know a new pod within a second, and many pods take few writes to the API")
        .of("api", "new_pod_is_published")
        .needs(image),
    row("change-feed", "agents follow the change feed beside one of the previous release, and recover from frozen, cut off and killed writers")
        .of("api", "change_feed::agents_recover_")
        .needs(|root| image(root).and_then(|()| releases::run(root))),
    row("containerd", "containerd 2 adds and removes pods without a kubelet")
        .of("runtime", "the_newest_runtime")
        .needs(image),
    row("kubelets", "pods keep their network when containerd and the kubelet restart")
        .of("cluster", "restarts::")
        .needs(image),
    row("liveness", "an agent with 10 % of a core survives 10 minutes of pod churn, and one that hangs is restarted")
        .of("installs", "liveness::")
        .needs(image),
    row("replicas", "30 pods of a Deployment start at once on real kubelets, and all reach each other")
        .of("cluster", "apps::pods_are_reachable")
        .with("TARTAN_REPLICAS", "30")
        .needs(image),
    row(
        "presets",
        "flannel, calico and weave on Kubernetes, with both modes of kube-proxy, with IPv6 only, and with the change feed",
    )
    .of("installs", "presets::")
    .needs(image),
    row("everyday", "ClusterIPs, NodePorts, host ports, DNS and a webhook: each preset, with and without a policy and encryption")
        .of("installs", "everyday::")
        .needs(image),
    row("kube-proxy", "50 seeds of Services behave as with kube-proxy in both modes; takeover and the way back break no connection")
        .of("kube_proxy", "differential::fifty_seeds")
        .needs(image),
    row("no-kube-proxy", "the everyday checks without kube-proxy in each preset; UDP flows leave a removed endpoint in 1 s")
        .of("kube_proxy", "absent::")
        .needs(image)
        .timed(),
    row("dns-names", "no first SYN is denied in 10,000 lookups per setup, and 100 kills of the agent break no known address")
        .of("lookups", "")
        .timed(),
    row("failover", "LoadBalancer addresses move in 2 s, and have one node 5 s after each of 20 sequences of cuts")
        .of("services", "announcing::")
        .with("TARTAN_CUT_SEEDS", "20")
        .timed(),
    row("gateway-faults", "no packet of a selected pod has another source in 50 sequences of faults, and traffic returns in 20 s")
        .of("egress", "gateway::faults::")
        .with("TARTAN_GATEWAY_SEEDS", "50")
        .timed(),
    row("gateway-sources", "every connection has the source that `explain` names, with 40 random sets of gateways")
        .of("egress", "gateway::several::random_")
        .with("TARTAN_GATEWAY_SEEDS", "40"),
    row("gateway-failover", "new connections work 3 s after an egress gateway's cable is pulled, with ARP, NDP and BGP")
        .of("egress", "gateway::failover::")
        .timed(),
    row("gateway-debian", "the way to an egress gateway is encrypted by IPsec and by WireGuard, on Debian's kernels")
        .of("egress", "gateway::debian::the_kernel_")
        .needs(kernels::run),
    row("gateway-docker", "containers on three Docker hosts keep their egress address when the gateway loses power")
        .of("runtimes", "gateway::")
        .needs(kernels::run),
    row("election", "10,000 seeded sequences of faults on a simulated link: clients reach a working node again")
        .of("election", "")
        .with("TARTAN_ELECTION_SEEDS", "10000"),
    row("holders", "addresses leave a stale, cut-off or removed holder in 20 s; agents of two releases share the link")
        .of("services", "holders::")
        .needs(releases::run)
        .timed(),
    row("switches", "failover behind blocked ports and ARP suppression; ARP rates with 100 addresses")
        .of("services", "switches::")
        .timed(),
    row("load-balancers", "a client behind a router reaches LoadBalancer Services, also after the assigning agent dies")
        .of("installs", "load_balancers::")
        .needs(image),
    row("borrowing", "three nodes fill a pool of one block while agents are killed")
        .of("calico", "borrowing::three_nodes_fill_one_block_"),
    row("migration", "three nodes move from stand-ins for flannel, Canal and Calico, and one moves back, under probes and a webhook")
        .of("installs", "migration::nodes_move_")
        .needs(image),
    row("migration-interrupted", "a move and an undo are interrupted after each step, and continue in either direction")
        .of("installs", "migration::interrupted_")
        .needs(image),
    row("older-agents", "agents of the previous release run in a new network of each preset, with SQLite, etcd and gossip")
        .of("releases", "older_agents_")
        .needs(releases::run),
    row("older-agents-kubernetes", "the same with the Kubernetes API")
        .of("api", "older_agents_")
        .needs(|root| image(root).and_then(|()| releases::run(root))),
    row("upgrade-kubernetes", "a cluster of the previous release is upgraded, rolled back and uninstalled, with and without a password")
        .of("installs", "releases::")
        .needs(|root| image(root).and_then(|()| releases::run(root))),
    row("helm", "Helm installs, upgrades only named keys, fails on a held change, and rolls settings back")
        .of("installs", "helm::")
        .needs(image),
    row(
        "distributions",
        "other CNI directories, no kube-proxy, a default route through NAT, and a private /run",
    )
    .of("installs", "distributions::")
    .needs(image),
    row("refusals", "server-side apply works, and `status` explains Pod Security and a refused `kubectl exec`")
        .of("installs", "refusals::")
        .needs(image),
    row("absence", "an agent is down for 7 minutes: no pod is evicted, and no packet is lost")
        .of("cluster", "absence::")
        .with("TARTAN_ABSENCE", "420")
        .needs(image),
    row("sandboxes", "addresses of sandboxes that got no DEL are released, also after a reboot")
        .of("cluster", "sandboxes")
        .needs(image),
    row("static", "policies select static pods of a real kubelet by their labels")
        .of("cluster", "static_pods")
        .needs(image),
    row("metrics", "an unprivileged container serves metrics to clients that Kubernetes authorizes")
        .of("cluster", "metrics")
        .needs(image),
    row("proxied", "Envoy in a pod of a real kubelet authorizes requests with a policy applied by kubectl")
        .of("cluster", "envoy")
        .needs(|root| envoy::run(root).and_then(|()| image(root))),
    row("pods", "10,000 pods added and removed: no leaks, no duplicate addresses"),
    row("births", "10,000 pods started under policies: no packet escapes"),
    row("runtimes::compose", "services of docker-compose find each other").needs(kernels::run),
    row("runtimes::storm", "Docker and agents are killed while containers come and go").needs(kernels::run),
    row("runtimes::podman_storm", "agents are killed while podman's containers come and go")
        .needs(kernels::run),
    row("habits::docker_20", "names, published ports and networks work as Docker 20.10's users expect")
        .needs(kernels::run),
    row("habits::docker_26", "names, published ports and networks with Docker 26").needs(kernels::run),
    row("habits::docker_28", "names, published ports and networks with Docker 28, from Debian sid"),
    row("habits::podman_5", "names, published ports and networks with podman 5").needs(kernels::run),
    row("mesh::thirty_agents_join_at_once", "30 agents join a mesh at once and reach a full matrix"),
    row(
        "mesh::policies_cost_about_the_same_as_with_sqlite",
        "the CPU time of 2,000 policies in a mesh and with SQLite",
    ),
    row("runtimes::reboot", "a machine with Docker is rebooted").needs(kernels::run),
    row("runtimes::debian_13_reboot", "the same with Docker and podman on Debian 13").needs(kernels::run),
    row("upgrade::package", "the Debian package upgrades the previous one, and returns to it: no packet is lost")
        .needs(|root| kernels::run(root).and_then(|()| releases::run(root))),
    row("archive", "the static archive runs a lab without the checkout; builds for about 12 minutes")
        .of(SOAK, "installed::archive"),
    row(
        "install",
        "`cargo install --git` does the same, with what is committed; builds for about 12 minutes",
    )
    .of(SOAK, "installed::install"),
    row("stories", "100 seeded sequences of faults: full connectivity 5 s after the last fault ends").optimized(),
    row("kills", "1,000 agents killed under probes: no packet is lost").optimized(),
    row("changes", "a minute of 1,000 changes of policies a second: other traffic goes on").optimized(),
    row("etcd_away", "etcd is down for 10 minutes, and returns with its data").optimized(),
    row("etcd_wiped", "etcd is down for 10 minutes, and returns empty").optimized(),
    row("mesh_times", "a mesh: 5 nodes up in 10 s, moved pods found in 1 s, one view 5 s after a partition")
        .of("mesh", "in_time")
        .timed()
        .optimized(),
    row("leaving_times", "nodes that leave are forgotten by the others in 1 s")
        .of("leaving", "")
        .timed()
        .optimized(),
    row("moving_times", "a node that is plugged into another link has new paths in 1 s")
        .of("paths", "direct_on_the_link")
        .timed()
        .optimized(),
    row("health_times", "one dead peer among many is reported in 6 s")
        .of("health", "reported_in_time")
        .timed()
        .optimized(),
    row("policy_times", "agents receive objects and each other's pods in 1 s")
        .of("policy", "objects::")
        .timed()
        .optimized(),
    row("denied_times", "connections that policies deny are shown to the user in 4 s")
        .of("policy_denied", "denials_of_")
        .timed()
        .optimized(),
];

/// Returns a parser for the row names that `--only` accepts.
pub(super) fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(ROWS.iter().map(|row| PossibleValue::new(row.name).help(row.what)))
}

/// Returns the rows named in `only`, in table order. Returns all rows if `only` is empty.
pub(super) fn chosen(only: &[String]) -> impl Iterator<Item = &'static Row> {
    ROWS.iter().filter(move |row| only.is_empty() || only.iter().any(|name| name == row.name))
}

/// Returns a row that runs the test `name` of the test program [`SOAK`].
const fn row(name: &'static str, what: &'static str) -> Row {
    Row {
        name,
        what,
        program: SOAK,
        tests: name,
        variable: None,
        is_timed: false,
        prepare: |_| Ok(()),
        is_optimized: false,
    }
}

impl Row {
    const fn of(self, program: &'static str, tests: &'static str) -> Row {
        Row { program, tests, ..self }
    }

    const fn with(self, variable: &'static str, value: &'static str) -> Row {
        Row { variable: Some((variable, value)), ..self }
    }

    const fn timed(self) -> Row {
        Row { is_timed: true, ..self }
    }

    const fn needs(self, prepare: fn(&Path) -> Result<()>) -> Row {
        Row { prepare, ..self }
    }

    const fn optimized(self) -> Row {
        Row { is_optimized: true, ..self }
    }
}

/// Builds the image that Kubernetes nodes run.
fn image(root: &Path) -> Result<()> {
    kubernetes::prepare(root).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rows_are_chosen_by_their_names() {
        let chosen = |only: &[&str]| -> Vec<&'static str> {
            let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
            chosen(&only).map(|row| row.name).collect()
        };
        assert_eq!(chosen(&["runtimes::storm"]), ["runtimes::storm"]);
        assert_eq!(chosen(&["kills", "pairs"]), ["pairs", "kills"]);
        assert_eq!(chosen(&[]).len(), ROWS.len());
    }

    #[test]
    fn every_test_of_the_program_soak_has_a_row() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lab/scenarios/tests").join(SOAK);
        for file in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            let text =
                fs::read_to_string(if file.is_dir() { file.join("mod.rs") } else { file.clone() }).unwrap();
            for test in text.split("#[test]").skip(1) {
                let name = test.split_once("fn ").unwrap().1.split('(').next().unwrap();
                let path = match file.file_stem().unwrap().to_str().unwrap() {
                    "main" => name.to_owned(),
                    module => format!("{module}::{name}"),
                };
                assert!(ROWS.iter().any(|row| row.program == SOAK && row.tests == path), "{path}");
            }
        }
    }
}

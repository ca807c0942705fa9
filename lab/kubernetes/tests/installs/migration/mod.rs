//! Tests of `kubectl tartan migrate` with simulated networks, while traffic flows.

mod stand_in;
mod traffic;

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use tartan_kubernetes::{Options, PLAIN};
use tartan_scenarios::{Probe, wait_until};

use crate::common::{Shared, WAIT_TIMEOUT};
use stand_in::StandIn;
use traffic::{NODES, answers, apply, server, targets, wait_until_all_answer, with_probes, with_webhook};

const FORWARD: &[&str] = &[];
const UNDO: &[&str] = &["--undo"];

fn refusal(cluster: &Shared, words: &[&str]) -> String {
    format!("{:#}", cluster.kubectl(&[&["tartan", "migrate", "--yes"], words].concat()).unwrap_err())
}

/// Starts a cluster with a previous network and with servers, and installs Tartan as the command advises.
fn start(previous: StandIn) -> Option<Shared> {
    let cluster = Shared::bare(Options::default())?;
    apply(&cluster, &previous.manifest());
    apply(&cluster, &NODES.map(server).concat());
    wait_until_all_answer(&cluster);
    cluster.ok(&[
        "wait",
        "pods",
        "--namespace=kube-system",
        "--selector=app=previous",
        "--for=condition=Ready",
    ]);
    let advice = refusal(&cluster, &["n1"]);
    cluster.ok(&["label", "nodes", "--all", "tartan.dev/agent=disabled"]);
    let manifest = cluster.manifest(&suggested_flags(&advice)).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    cluster.wait_for_installer().unwrap();
    Some(cluster)
}

/// Runs the command to its end, and checks that the node has nothing left of the other network.
#[track_caller]
fn complete(cluster: &Shared, node: &str, direction: &[&str]) {
    cluster.ok(&[&["tartan", "migrate", node, "--yes"], direction].concat());
    let names: &[&str] = if direction == UNDO { &["tartan", "proto 116"] } else { &PREVIOUS_NAMES };
    assert_node_lacks(cluster, node, names);
}

#[track_caller]
fn migrate(cluster: &Shared, node: &str, direction: &[&str]) {
    with_probes(cluster, node, || complete(cluster, node, direction));
}

/// Kills the command when it announces the step with this number. Returns false if it has fewer steps.
fn interrupt(cluster: &Shared, node: &str, direction: &[&str], step: usize) -> bool {
    let mut command = cluster.control().kubectl(&[&["tartan", "migrate", node, "--yes"], direction].concat());
    let mut child = command.process_group(0).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    let mut steps = lines
        .inspect(|line| assert!(!line.starts_with("error"), "{line}"))
        .filter(|line| line.starts_with("node ") && !line.contains("still waiting"));
    let next = steps.nth(step);
    if let Some(next) = &next {
        println!("interrupting {direction:?} at: {next}");
        killpg(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGKILL).unwrap();
    }
    child.wait().unwrap();
    next.is_some()
}

const PREVIOUS_NAMES: [&str; 9] =
    ["flannel", "cni0", "cbr0", "cni-hostport", "cni-dn", "cali", "proto 80", "k8s-pod-network", "hold"];

#[track_caller]
fn assert_node_lacks(cluster: &Shared, node: &str, names: &[&str]) {
    let node = cluster.all_nodes().into_iter().find(|it| it.name() == node).unwrap();
    let script = "ip link; ip route; iptables-save; nft list tables; find /etc/cni /opt/cni /var/lib/cni; ls /run | grep -v tartan";
    let state = node.shell(script).unwrap().to_lowercase();
    let left: Vec<&str> = state.lines().filter(|line| names.iter().any(|name| line.contains(name))).collect();
    assert!(left.is_empty(), "{}: {left:#?}", node.name());
}

#[track_caller]
fn finish(cluster: &Shared) {
    cluster.ok(&["tartan", "migrate", "--finish", "--yes"]);
    let objects =
        cluster.ok(&["get", "daemonsets,configmaps,clusterroles", "--all-namespaces", "--output=name"]);
    let left = objects + &cluster.ok(&["get", "nodes", "--output=jsonpath={.items[*].metadata.annotations}"]);
    assert!(!["flannel", "canal", "calico", "migration"].iter().any(|name| left.contains(name)), "{left}");
    cluster.wait_until_healthy_cluster();
    wait_until_all_answer(cluster);
}

/// Returns the flags of the `tartan manifest` command that an error message suggests, without their shell quotes.
fn suggested_flags(message: &str) -> Vec<&str> {
    let flags = message.split_once("tartan manifest ").unwrap().1.split(['|', '\n']).next().unwrap();
    let parts = flags.split('\'').enumerate();
    parts
        .flat_map(|(i, part)| if i % 2 == 1 { vec![part] } else { part.split_whitespace().collect() })
        .collect()
}

/// Moves all nodes, and the control plane's node back and forth again.
fn move_all(cluster: &Shared) {
    with_webhook(cluster, || {
        migrate(cluster, "n1", FORWARD);
        let nodes = cluster.json(&["tartan", "nodes"]);
        assert!(nodes.as_array().unwrap().iter().all(|node| node["alive"] == true), "{nodes:#}");
        assert!(refusal(cluster, &["--finish"]).contains("have not moved"));
        migrate(cluster, "n2", FORWARD);
        for direction in [FORWARD, UNDO, FORWARD, FORWARD] {
            migrate(cluster, "control", direction);
        }
    });
    finish(cluster);
}

/// Interrupts both directions after each step, and then continues in both. The control plane's node moves, between a node of
/// each network, and needs them to admit every pod.
fn interrupt_every_step(previous: StandIn) {
    let Some(cluster) = start(previous) else { return };
    with_webhook(&cluster, || {
        migrate(&cluster, "n1", FORWARD);
        for step in 1.. {
            let mut was_interrupted = false;
            for (first, second) in [(FORWARD, UNDO), (FORWARD, FORWARD), (UNDO, FORWARD), (UNDO, UNDO)] {
                with_probes(&cluster, "control", || {
                    was_interrupted |= interrupt(&cluster, "control", first, step);
                    complete(&cluster, "control", second);
                });
                // A move has more steps than an undo.
                if !was_interrupted {
                    return assert!(step > 8, "only {step} steps were seen");
                }
            }
        }
    });
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn interrupted_moves_from_flannel_can_be_finished_and_undone() {
    interrupt_every_step(StandIn::Flannel);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn interrupted_moves_from_calico_can_be_finished_and_undone() {
    interrupt_every_step(StandIn::Calico);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn nodes_move_from_canal_and_back_without_losing_a_probe() {
    let Some(cluster) = start(StandIn::Canal) else { return };
    move_all(&cluster);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn nodes_move_from_calico_and_back_without_losing_a_probe() {
    let Some(cluster) = start(StandIn::Calico) else { return };
    migrate(&cluster, "n1", FORWARD);
    assert!(create_block_as_agent(&cluster, "n2").unwrap_err().to_string().contains("only for its own node"));
    create_block_as_agent(&cluster, "n1").unwrap();
    check_repair_of_mirror(&cluster);
    undo_without_access_to_the_kubelet(&cluster);
    move_all(&cluster);
    assert!(create_block_as_agent(&cluster, "n1").unwrap_err().to_string().contains("cannot create"));
    assert_eq!(
        cluster.ok(&["get", "ipamblocks,blockaffinities,ippools", "--output=name"]).trim(),
        "ippool.crd.projectcalico.org/default-ipv4-ippool"
    );
}

/// Checks that the agent of `n1` has the permission to take back addresses that were released from its mirror.
fn check_repair_of_mirror(cluster: &Shared) {
    let blocks = cluster.json(&["get", "ipamblocks"]);
    let mirror =
        blocks["items"].as_array().unwrap().iter().find(|it| it["spec"]["affinity"] == "host:n1").unwrap();
    let name = mirror["metadata"]["name"].as_str().unwrap();
    let patch = json!([{"op": "replace", "path": "/spec/allocations/9", "value": null}]).to_string();
    cluster.ok(&["patch", "ipamblock", name, "--type=json", "--patch", &patch]);
    wait_until("the mirror is full again", WAIT_TIMEOUT, || {
        cluster.json(&["get", "ipamblock", name])["spec"]["allocations"][9].is_number()
    });
}

/// Moves `n1` back while Tartan enforces a host policy that blocks the kubelet's port, and then moves it forward again.
fn undo_without_access_to_the_kubelet(cluster: &Shared) {
    let host = json!({"node": "n1", "interfaceName": "eth0"});
    apply(cluster, &[crate::common::calico_kinds::object("HostEndpoint", "n1", &host)]);
    wait_until("the kubelet is unreachable", WAIT_TIMEOUT, || {
        cluster.kubectl(&["get", "--raw=/api/v1/nodes/n1/proxy/healthz", "--request-timeout=2s"]).is_err()
    });
    complete(cluster, "n1", UNDO);
    cluster.ok(&["delete", "hostendpoint", "n1"]);
    wait_until_all_answer(cluster);
    migrate(cluster, "n1", FORWARD);
}

/// Asks whether the agent of `n1` may create an IPAMBlock for a node.
fn create_block_as_agent(cluster: &Shared, node: &str) -> anyhow::Result<()> {
    let mut config = cluster.json(&["config", "view", "--raw"]);
    config["users"][0]["user"]["as"] = "system:serviceaccount:tartan-system:tartan".into();
    config["users"][0]["user"]["as-user-extra"] = json!({"authentication.kubernetes.io/node-name": ["n1"]});
    let file = cluster.control().folder().join("agent.json");
    std::fs::write(&file, config.to_string())?;
    let block = crate::common::calico_kinds::object(
        "IPAMBlock",
        "test",
        &json!({"affinity": format!("host:{node}")}),
    );
    let mut create =
        cluster.control().kubectl(&["create", "--dry-run=server", "--filename=-", "--kubeconfig"]);
    tartan_kubernetes::feed(create.arg(file), &block.to_string())
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn nodes_move_from_flannel_and_back_without_losing_a_probe() {
    let Some(cluster) = start(StandIn::Flannel) else { return };
    let wrong = cluster.manifest(&["--set=vxlan.vni=7", "--set=pools=[{cidr: 10.250.0.0/16}]"]).unwrap();
    cluster.apply(&wrong).unwrap();
    cluster.wait_for_installer().unwrap();
    let refused = refusal(&cluster, &["n1"]);
    assert!(refused.contains("does not fit flannel in: vxlan, pools"), "{refused}");
    cluster.apply(&cluster.manifest(&suggested_flags(&refused)).unwrap()).unwrap();
    cluster.wait_for_installer().unwrap();

    // A PodDisruptionBudget blocks the drain, so the first migration attempt stops halfway.
    cluster.ok(&[
        "create",
        "deployment",
        "pinned",
        "--namespace=kube-public",
        "--image",
        PLAIN,
        "--replicas=0",
    ]);
    let pinned = json!({"spec": {"replicas": 1, "template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": "n1"}, "terminationGracePeriodSeconds": 1}}}});
    cluster.ok(&["patch", "deployment", "pinned", "--namespace=kube-public", "--patch", &pinned.to_string()]);
    cluster.ok(&["rollout", "status", "deployment", "pinned", "--namespace=kube-public", "--timeout=90s"]);
    cluster.ok(&[
        "create",
        "pdb",
        "pinned",
        "--namespace=kube-public",
        "--selector=app=pinned",
        "--min-available=1",
    ]);
    let stopped = refusal(&cluster, &["n1", "n2", "--drain-timeout=2s"]);
    assert!(stopped.contains("stopped at node n1") && !stopped.contains("node n2: checking"), "{stopped}");
    assert!(stopped.contains("PodDisruptionBudget kube-public/pinned"), "{stopped}");
    cluster.ok(&["delete", "pdb,deployment", "pinned", "--namespace=kube-public"]);

    move_all(&cluster);

    turn_on_policy(&cluster);
    let network = cluster.network();
    for node in cluster.all_nodes() {
        cluster.reboot(&node).unwrap();
        wait_until_all_answer(&cluster);
    }
    cluster.wait_until_healthy_cluster();
    for node in NODES {
        assert_node_lacks(&cluster, node, &PREVIOUS_NAMES);
    }
    assert_eq!(cluster.network(), network);
}

/// Changes the preset to `canal`, and checks that no packet is lost and that pods created before and after the change reach
/// each other.
fn turn_on_policy(cluster: &Shared) {
    let pods = cluster.namespace("canal");
    let old = pods.pods(&["one@n1", "two@n2"]);
    old[1].answer().unwrap();
    let probe = Probe::start(&old[0].netns, old[1].addresses[0], Duration::from_millis(10));
    cluster.installed(&["--preset", "canal"]);
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    assert_eq!(cluster.network()["preset"], "canal");
    let new = pods.pods(&["new@n1"]).remove(0);
    for node in NODES {
        assert!(
            targets(cluster, node).unwrap().iter().all(|target| answers(&new.netns, *target, node)),
            "{node}"
        );
    }
    new.answer().unwrap();
    assert!(old.iter().all(|pod| crate::common::ask(&pod.netns, new.addresses[0], 80).is_some()));
}

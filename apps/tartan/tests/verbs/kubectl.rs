//! Tests of `kubectl tartan`, with a fake kubectl whose pods are mock agents.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Agent, RunResult, run, tartan};

/// A fake kubectl script. It logs its arguments to the file `asked`. Each file in `pods` represents an agent pod, and holds the
/// path of a mock agent's socket.
const KUBECTL: &str = r#"#!/bin/sh
here=${0%/*}
echo "$*" >>"$here/asked"
case "$*" in
*"get --output=json pods "*)
    printf '{"items": ['
    for pod in "$here"/pods/*; do
        [ -e "$pod" ] || continue
        node=${pod##*/}
        printf '%s{"metadata": {"name": "agent-%s"}, "spec": {"nodeName": "%s"}, "status": {"phase": "Running"}}' \
            "$comma" "$node" "$node"
        comma=,
    done
    printf ']}' ;;
*"exec --stdin "*)
    for word; do
        case $word in agent-*) socket=$(cat "$here/pods/${word#agent-}") ;; esac
    done
    while [ "$1" != -- ]; do shift; done
    shift 2
    TARTAN_SOCKET=$socket exec "$TARTAN" "$@" ;;
"label node "*) rm -f "$here/pods/$3" ;;
"get --output=json daemonset "*)
    cat "$here/daemonset.json" 2>/dev/null && exit
    echo 'Error from server (NotFound): namespaces "tartan-system" not found' >&2
    exit 1 ;;
"get --output=json daemonsets "*) cat "$here/daemonsets.json" 2>/dev/null || echo '{"items": []}' ;;
"get --output=json nodes" | "get --output=json nodes,"*) cat "$here/nodes.json" 2>/dev/null || echo '{"items": []}' ;;
"get --output=json pod uninstall-"*) echo '{"status": {"phase": "Succeeded"}}' ;;
"get --output=json pod "*) echo '{"spec": {"nodeName": "n2"}}' ;;
"get --output=json configmap "*) cat "$here/configmap-$4.json" ;;
"get --output=json configmaps "*) cat "$here/configmaps.json" ;;
"get --output=json servicecidrs "*) cat "$here/servicecidrs.json" 2>/dev/null || { cat "$here/error" >&2; exit 1; } ;;
"get --output=json nodestates "*) cat "$here/nodestates.json" 2>/dev/null || echo '{"items": []}' ;;
*"get --output=json "*) echo '{"items": []}' ;;
"create "*) cat >>"$here/created" ;;
"logs "*) printf 'This will be done:\n{\n"removed": ["a"], "blocks": [], "restored": [], "kept": [], "failed": []\n}\n' ;;
esac
"#;

/// A fake cluster of nodes n1, n2, …, each with one mock agent.
struct Cluster {
    folder: TempDir,
    agents: Vec<Agent>,
}

impl Cluster {
    fn of(agents: Vec<Agent>) -> Cluster {
        let folder = tempfile::tempdir().unwrap();
        let kubectl = folder.path().join("kubectl");
        fs::write(&kubectl, KUBECTL).unwrap();
        fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(folder.path().join("pods")).unwrap();
        let cluster = Cluster { folder, agents };
        for (number, agent) in cluster.agents.iter().enumerate() {
            cluster.write(&format!("pods/n{}", number + 1), agent.socket().to_str().unwrap());
        }
        cluster
    }

    /// Returns a fake cluster that also has the DaemonSet from `tartan manifest`.
    fn installed(agents: Vec<Agent>) -> Cluster {
        let cluster = Cluster::of(agents);
        let manifest: Value = serde_json::from_str(&tartan(&["manifest", "-o", "json"]).stdout).unwrap();
        let agents = manifest["items"].as_array().unwrap().iter().find(|item| item["kind"] == "DaemonSet");
        cluster.write("daemonset.json", &agents.unwrap().to_string());
        cluster
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.path().join(file), text).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.path().join(file)).unwrap()
    }

    fn kubectl_tartan(&self, words: &[&str]) -> RunResult {
        run(&mut self.command(words), "")
    }

    fn command(&self, words: &[&str]) -> Command {
        let program = env!("CARGO_BIN_EXE_tartan");
        let path = format!("{}:{}", self.folder.path().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(program);
        command.arg0("kubectl-tartan").args(words).env_remove("TARTAN_SOCKET");
        command.env("PATH", path).env("TARTAN", program);
        command
    }
}

#[test]
fn a_node_with_a_missing_agent_is_listed() {
    let cluster = Cluster::of(vec![Agent::new()]);
    cluster.write("daemonsets.json", r#"{"items": [{"spec": {"template": {}}}]}"#);
    cluster.write("nodes.json", r#"{"items": [{"metadata": {"name": "n1"}}, {"metadata": {"name": "n2"}}]}"#);
    let ran = cluster.kubectl_tartan(&["status"]);
    assert!(ran.code == 3 && ran.stdout.lines().nth(2).unwrap().starts_with("n2     no "), "{}", ran.stdout);
    let nodes: Value =
        serde_json::from_str(&cluster.kubectl_tartan(&["status", "-o", "json"]).stdout).unwrap();
    assert_eq!(nodes["n2"]["conditions"][0]["code"], "AgentNotRunning");
    let ran = cluster.kubectl_tartan(&["endpoints"]);
    assert!(ran.code == 3 && ran.stderr.contains("node n2: no agent is running"), "{}", ran.stderr);
}

#[test]
fn the_nodes_answer_in_one_table() {
    let cluster = Cluster::of(vec![Agent::new(), Agent::unhealthy()]);
    let ran = cluster.kubectl_tartan(&["status", "--context", "test"]);
    assert_eq!((ran.code, ran.stderr.as_str()), (1, ""), "{}", ran.stdout);
    let lines: Vec<&str> = ran.stdout.lines().collect();
    assert!(lines[1].starts_with("n1     yes       1 of 2 up   2      0.1.0"), "{}", ran.stdout);
    assert!(lines[2].starts_with("n2     no ") && lines[2].contains("the store is away"), "{}", ran.stdout);
    assert!(cluster.read("asked").lines().all(|line| line.starts_with("--context=test ")));
    let ran = cluster.kubectl_tartan(&["status", "-o", "json"]);
    let nodes: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(
        (ran.code, &nodes["n1"]["healthy"], &nodes["n2"]["healthy"]),
        (1, &true.into(), &false.into())
    );
    let ran = cluster.kubectl_tartan(&["endpoints"]);
    let rows: Vec<&str> = ran.stdout.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!((ran.code, rows), (0, vec!["ON", "n1", "n2"]), "{}", ran.stdout);
    // Every node knows all blocks.
    assert_eq!(cluster.kubectl_tartan(&["ipam"]).stdout, cluster.agents[0].tartan(&["ipam"]).stdout);
}

#[test]
fn one_node_answers_as_its_agent_does() {
    let cluster = Cluster::of(vec![Agent::new(), Agent::unhealthy()]);
    for words in [["peers", "-o", "json"].as_slice(), &["status"], &["denied"], &["plan"]] {
        let ran = cluster.kubectl_tartan(&[words, &["--node", "n2"]].concat());
        let own = cluster.agents[1].tartan(words);
        assert_eq!((ran.code, ran.stdout, ran.stderr), (own.code, own.stdout, own.stderr), "{words:?}");
    }
    assert_eq!(cluster.agents[0].asked(), Vec::<Value>::new());
    let ran = cluster.kubectl_tartan(&["peers", "--node", "n9"]);
    assert!(ran.code == 3 && ran.stderr.contains("no agent is running on node n9"), "{ran:?}");
}

#[test]
fn explain_is_sent_to_the_node_of_the_client() {
    let cluster = Cluster::of(vec![Agent::new(), Agent::new()]);
    cluster.kubectl_tartan(&["explain", "shop/web", "db:5432"]);
    assert_eq!((cluster.agents[0].asked().len(), cluster.agents[1].asked().len()), (0, 1));
    assert!(cluster.read("asked").contains("get --output=json pod --namespace shop web\n"));
    cluster.kubectl_tartan(&["explain", "-n", "shop", "web", "default/db:5432"]);
    let asked = cluster.agents[1].asked();
    let ends = ["source", "destination"].map(|end| asked[0]["explain"][end]["pod"].clone());
    assert_eq!(ends, ["shop/web", "default/db"]);
}

#[test]
fn a_node_that_does_not_answer_is_named_after_the_others() {
    let cluster = Cluster::of(vec![Agent::new()]);
    cluster.write("pods/n2", "/nonexistent/tartand.sock");
    let ran = cluster.kubectl_tartan(&["endpoints", "-o", "json"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains("no answer from node n2"), "{ran:?}");
    let nodes: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(nodes.as_object().unwrap().keys().collect::<Vec<_>>(), ["n1"]);
    // `ipam` needs only one reachable node, because each node knows the blocks of all nodes.
    assert_eq!(cluster.kubectl_tartan(&["ipam"]).code, 0);
    cluster.write("pods/n1", "/nonexistent/tartand.sock");
    let ran = cluster.kubectl_tartan(&["ipam"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, ""), "{ran:?}");
}

#[test]
fn node_local_commands_require_a_node() {
    let cluster = Cluster::of(vec![Agent::new()]);
    for words in [["init"].as_slice(), &["join"], &["denied", "-f"], &["node", "leave"], &["bundle"]] {
        let ran = cluster.kubectl_tartan(words);
        assert!(ran.code == 2 && !ran.stderr.is_empty(), "{words:?}: {ran:?}");
    }
    let archive = cluster.folder.path().join("n1.tar.gz");
    let ran = cluster.kubectl_tartan(&["bundle", "--node", "n1", archive.to_str().unwrap(), "-o", "json"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let told: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(told, json!({"file": archive, "node": "n1"}));
    assert!(fs::read(archive).unwrap().starts_with(&[0x1f, 0x8b]), "the archive must be gzip-compressed");
    let mut command = cluster.command(&["bundle", "--node", "n1", "-"]);
    let output = command.current_dir(&cluster.folder).stdin(Stdio::null()).output().unwrap();
    assert!(output.stdout.starts_with(&[0x1f, 0x8b]) && !cluster.folder.path().join("-").exists());
}

/// The kubectl plugin is also installed on machines whose store is not Kubernetes.
#[test]
fn without_a_cluster_commands_run_against_this_machine() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("tartand.toml");
    let join = |store: &str| {
        fs::write(&config, format!("store = {store:?}")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
        command.arg0("kubectl-tartan").args(["join", "--config"]).arg(&config).env("PATH", folder.path());
        run(command.env_remove("TARTAN_SOCKET").env_remove("KUBERNETES_SERVICE_HOST"), "")
    };
    let without_kubectl = join("etcd://192.0.2.1");
    let kubectl = folder.path().join("kubectl");
    fs::write(&kubectl, "#!/bin/sh\necho 'error: current-context is not set' >&2\nexit 1\n").unwrap();
    fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755)).unwrap();
    for ran in [without_kubectl, join("etcd://192.0.2.1")] {
        assert_eq!((ran.code, ran.stdout.as_str()), (0, "tartan join etcd://192.0.2.1\n"), "{ran:?}");
    }
    let ran = join("sqlite:///var/lib/tartan/store.db");
    assert!(ran.code == 2 && ran.stderr.contains("\nthe command ran against this machine"), "{ran:?}");
}

#[test]
fn uninstall_cleans_nodes_in_turn_and_then_deletes_cluster_objects() {
    let cluster = Cluster::installed(vec![Agent::new(), Agent::new()]);
    let ran = cluster.kubectl_tartan(&["uninstall"]);
    assert!(ran.code == 2 && ran.stderr.contains("default/p1"), "{ran:?}");
    assert!(!cluster.read("asked").contains("label"), "nothing may change without --yes");
    let ran = cluster.kubectl_tartan(&["uninstall", "--yes", "-o", "json"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let outcomes: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(outcomes["n2"]["removed"], json!(["a"]));
    let asked = cluster.read("asked");
    let place = |text: &str| asked.find(text).unwrap_or_else(|| panic!("{text}: {asked}"));
    let steps = [
        "label node n1 --overwrite tartan.dev/agent=disabled",
        "logs uninstall-n1",
        "delete nodestates,nodeendpoints n1",
        "label node n2 --overwrite tartan.dev/agent=disabled",
        "logs uninstall-n2",
        "delete daemonset tartan",
        "label nodes --all tartan.dev/agent-",
        "delete namespace tartan-system",
    ];
    assert!(steps.map(place).is_sorted(), "{asked}");
    assert!(cluster.read("created").contains(r#""nodeName":"n1""#));
}

/// In a cluster that is migrating from flannel, flannel runs only on nodes labeled `tartan.dev/agent=disabled`. The uninstall
/// must keep that label.
#[test]
fn uninstall_keeps_the_node_label_that_another_network_needs() {
    let cluster = Cluster::installed(vec![Agent::new()]);
    let pod = json!({"nodeSelector": {"tartan.dev/agent": "disabled"}});
    let flannel = json!({"items": [{"spec": {"template": {"spec": pod}}}]});
    cluster.write("daemonsets.json", &flannel.to_string());
    let ran = cluster.kubectl_tartan(&["uninstall", "--yes"]);
    assert!(ran.code == 0 && ran.stderr.contains("nodes keep the label"), "{ran:?}");
    let asked = cluster.read("asked");
    assert!(asked.contains("delete namespace") && !asked.contains("tartan.dev/agent-"), "{asked}");
}

#[test]
fn an_uninstall_without_the_daemonset_says_how_to_clean_the_nodes() {
    let ran = Cluster::of(Vec::new()).kubectl_tartan(&["uninstall", "--yes"]);
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stderr.contains("install it again (tartan manifest | kubectl apply -f -)"), "{ran:?}");
}

#[test]
fn node_uninstall_ends_with_advice_about_its_pods() {
    let cluster = Cluster::installed(vec![Agent::new(), Agent::new()]);
    let ran = cluster.kubectl_tartan(&["uninstall", "--node", "n2", "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let last = ran.stdout.lines().last().unwrap();
    assert!(last.contains("no network: delete"), "{ran:?}");
    assert!(!cluster.read("asked").contains("delete namespace"));
}

/// As PID 1 of its container, the process would ignore SIGTERM unless it has a handler, and would delay every upgrade.
#[test]
fn serve_metrics_exits_on_sigterm() {
    let words = ["serve-metrics", "--address", "127.0.0.1", "--port", "0", "--from", "127.0.0.1:8475"];
    let mut command = Command::new(env!("CARGO_BIN_EXE_tartan"));
    command.args(words).env("KUBERNETES_SERVICE_HOST", "127.0.0.1").env("KUBERNETES_SERVICE_PORT", "443");
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with("serving the metrics of 127.0.0.1:8475"), "{line}");
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0), "the process must handle SIGTERM itself");
}

/// Returns a cluster whose only node runs flannel, and in which Tartan is installed.
fn running_flannel() -> Cluster {
    let cluster = Cluster::installed(Vec::new());
    let agents: Value = serde_json::from_str(&cluster.read("daemonset.json")).unwrap();
    let pod = json!({
        "containers": [{"name": "kube-flannel", "args": ["--ip-masq"]}],
        "volumes": [{"configMap": {"name": "flannel"}}],
    });
    let flannel = json!({"metadata": {"name": "flannel", "namespace": "flannel", "uid": "1"}, "spec": {"template": {"spec": pod}}});
    cluster.write("daemonsets.json", &json!({"items": [flannel, agents]}).to_string());
    let config = r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan"}}"#;
    let config = json!({"metadata": {"name": "flannel"}, "data": {"net-conf.json": config}});
    cluster.write("configmaps.json", &json!({"items": [config]}).to_string());
    let network =
        "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, spec: {}}";
    cluster.write("configmap-tartan.json", &json!({"data": {"network.yaml": network}}).to_string());
    cluster.write("servicecidrs.json", r#"{"items": []}"#);
    set_node(&cluster, |_| ());
    cluster
}

fn set_node(cluster: &Cluster, edit: impl Fn(&mut Value)) {
    let annotations = json!({"flannel.alpha.coreos.com/backend-type": "vxlan", "flannel.alpha.coreos.com/public-ip": "192.0.2.1"});
    let mut node = json!({
        "kind": "Node",
        "metadata": {"name": "n1", "labels": {"tartan.dev/agent": "disabled"}, "annotations": annotations},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
        },
    });
    edit(&mut node);
    cluster.write("nodes.json", &json!({"items": [node]}).to_string());
}

#[track_caller]
fn assert_migration_is_refused(cluster: &Cluster, cause: &str) {
    let ran = cluster.kubectl_tartan(&["migrate", "n1", "--yes"]);
    assert!(ran.code != 0 && ran.stderr.contains(cause), "{}", ran.stderr);
    let is_read_only =
        |line: &str| line.starts_with("get ") || line.starts_with("config ") || line.contains("--dry-run=");
    assert!(cluster.read("asked").lines().all(is_read_only), "{}", cluster.read("asked"));
}

#[test]
fn migrate_changes_nothing_if_the_services_range_overlaps_or_cannot_be_read() {
    let cluster = running_flannel();
    cluster.write("servicecidrs.json", r#"{"items": [{"spec": {"cidrs": ["10.244.128.0/20"]}}]}"#);
    assert_migration_is_refused(&cluster, "10.244.128.0/20");
    fs::remove_file(cluster.folder.path().join("servicecidrs.json")).unwrap();
    cluster.write("error", "Error from server (Forbidden): servicecidrs.networking.k8s.io is forbidden");
    assert_migration_is_refused(&cluster, "Forbidden");
    cluster.write("error", r#"error: the server doesn't have a resource type "servicecidrs""#);
    let ran = cluster.kubectl_tartan(&["migrate", "n1", "--dry-run"]);
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}

#[test]
fn migrate_changes_nothing_if_a_node_is_not_prepared() {
    let cluster = running_flannel();
    set_node(&cluster, |node| node["status"]["conditions"][0]["status"] = "Unknown".into());
    assert_migration_is_refused(&cluster, "not ready");
    set_node(&cluster, |node| node["status"]["addresses"][0]["address"] = "198.51.100.1".into());
    assert_migration_is_refused(&cluster, "--set interface=");
    set_node(&cluster, |node| node["metadata"]["labels"] = json!({}));
    assert_migration_is_refused(&cluster, "both networks run on n1");
    let ran = cluster.kubectl_tartan(&["migrate", "--finish", "--yes"]);
    assert!(
        ran.stderr.contains("have not moved") && !cluster.read("asked").contains("\ndelete "),
        "{}",
        ran.stderr
    );
}

/// The condition `Ready` names only the first problem, which can hide that pods still use the previous plugin.
#[test]
fn a_node_with_an_unhealthy_agent_does_not_count_as_moved() {
    let cluster = running_flannel();
    set_node(&cluster, |node| {
        node["metadata"]["labels"] = json!({});
        node["status"]["conditions"][0]["status"] = "Unknown".into();
    });
    assert_migration_is_refused(&cluster, "node n1: it is not ready");
    let ready = json!({"type": "Ready", "status": "False", "reason": "NoUplink"});
    let state = json!({"metadata": {"name": "n1"}, "status": {"conditions": [ready]}});
    cluster.write("nodestates.json", &json!({"items": [state]}).to_string());
    let ran = cluster.kubectl_tartan(&["migrate", "--finish", "--yes"]);
    assert!(ran.code != 0 && ran.stderr.contains("node n1 is not healthy"), "{ran:?}");
    assert!(!cluster.read("asked").contains("\ndelete "));
}

#[test]
fn migrate_changes_nothing_if_the_previous_daemon_is_not_prepared() {
    let cluster = running_flannel();
    let edit = |file: &str, change: &dyn Fn(&mut Vec<Value>)| {
        let mut list: Value = serde_json::from_str(&cluster.read(file)).unwrap();
        change(list["items"].as_array_mut().unwrap());
        cluster.write(file, &list.to_string());
    };
    let variables = json!([{"name": "FELIX_FailsafeInboundHostPorts", "value": "tcp:10250"}]);
    edit("daemonsets.json", &|sets| {
        sets[0]["spec"]["template"]["spec"]["containers"][0]["env"] = variables.clone()
    });
    assert_migration_is_refused(&cluster, "failsafe ports");
    let metadata = json!({"name": "stuck", "ownerReferences": [{"uid": "1"}]});
    edit("nodes.json", &|all| {
        all.push(json!({"kind": "Pod", "metadata": metadata, "spec": {"nodeName": "n1"}}))
    });
    assert_migration_is_refused(&cluster, "some are not ready: stuck");
}

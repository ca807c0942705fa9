//! The cluster that tests share, and helpers that connect to its pods.
#![allow(dead_code, reason = "each test binary uses only part of this module")]

pub(crate) mod apps;
pub(crate) mod calico_kinds;
pub(crate) mod everyday;
pub(crate) mod gateway;
pub(crate) mod names;
pub(crate) mod webhook;

use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tartan_kubernetes::proxy::{Faults, Proxy};
use tartan_kubernetes::{Cache, Cluster, Families, NAMESPACE, Options, PLAIN, RunningPod};
use tartan_scenarios::{Lock, holds_within, inside, lock, wait_until};

/// The environment variable with the name of the shared cluster, which `cargo xtask test` starts and stops. If it is unset,
/// each test starts its own cluster.
const SHARED: &str = "TARTAN_KUBERNETES";
/// Timeout for connecting to a pod, and for reading its reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// General timeout for waits, long enough for pods to start on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A test's handle to a cluster, which is either shared with other tests or private.
pub(crate) struct Shared {
    cluster: Cluster,
    is_ours: bool,
    _lock: Lock,
}

impl Shared {
    /// Returns the shared dual-stack cluster, with Tartan installed with the `canal` preset, or `None` if clusters cannot run
    /// on this machine.
    pub(crate) fn find() -> Option<Shared> {
        let shared = Shared::start(
            std::env::var(SHARED).ok(),
            Options { family: Families::Dual, ..Options::default() },
        )?;
        // An earlier test may have uninstalled Tartan.
        if shared.kubectl(&["get", "--namespace", NAMESPACE, "daemonset", "tartan"]).is_err() {
            shared.installed(&["--preset", "canal"]);
        }
        Some(shared)
    }

    /// Starts a private cluster in which Tartan is not installed. Returns `None` if clusters cannot run on this machine.
    pub(crate) fn bare(options: Options) -> Option<Shared> {
        Shared::start(None, options)
    }

    fn start(shared: Option<String>, options: Options) -> Option<Shared> {
        let cache = Cache::of_user().unwrap();
        if let Some(why) = cache.lacks() {
            println!("SKIPPED: {why}");
            return None;
        }
        let lock = lock();
        let name = shared.clone().unwrap_or_else(|| format!("kubernetes-{}", std::process::id()));
        let name = name.parse().unwrap();
        let cluster = Cluster::find(&name, &cache).map_or_else(|| Cluster::up(&name, &cache, options), Ok);
        let cluster = cluster.unwrap_or_else(|error| panic!("{error:#}"));
        Some(Shared { cluster, is_ours: shared.is_none(), _lock: lock })
    }

    /// Installs Tartan from the manifest generated with these flags, and waits for all agents. Panics on failure.
    #[track_caller]
    pub(crate) fn installed(&self, flags: &[&str]) {
        self.install(flags).unwrap_or_else(|error| panic!("{error:#}"));
    }

    /// Runs `kubectl … --output=json`, and returns its output whatever the exit code.
    #[track_caller]
    pub(crate) fn json(&self, words: &[&str]) -> Value {
        let output = self.control().kubectl(words).arg("--output=json").output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Waits until a node's status has a condition, and returns whether the node is healthy, and the condition's message.
    #[track_caller]
    pub(crate) fn condition(&self, node: &str, code: &str) -> (bool, String) {
        let mut found = None;
        wait_until(&format!("{node} reports {code}"), WAIT_TIMEOUT, || {
            let status = &self.json(&["tartan", "status"])[node];
            let condition =
                status["conditions"].as_array().into_iter().flatten().find(|it| it["code"] == code);
            found =
                condition.map(|it| (status["healthy"] == true, it["message"].as_str().unwrap().to_owned()));
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until no node reports a condition, except `IpsecUnusable` and `ManifestOmitsSettings`, which are expected in the
    /// lab.
    #[track_caller]
    pub(crate) fn wait_until_healthy_cluster(&self) {
        let mut status = Value::Null;
        let is_well = holds_within(WAIT_TIMEOUT, || {
            status = self.json(&["tartan", "status"]);
            let is_well = |conditions: &Vec<Value>| {
                conditions
                    .iter()
                    .all(|it| it["code"] == "IpsecUnusable" || it["code"] == "ManifestOmitsSettings")
            };
            self.all_nodes()
                .iter()
                .all(|node| status[node.name()]["conditions"].as_array().is_some_and(is_well))
        });
        assert!(is_well, "{status:#}");
    }

    /// Deletes the pod of a node's agent, which the DaemonSet then replaces.
    #[track_caller]
    pub(crate) fn replace_agent(&self, node: &str) {
        self.ok(&[
            "delete",
            "pods",
            "--namespace",
            NAMESPACE,
            &format!("--field-selector=spec.nodeName={node}"),
        ]);
    }

    /// Merges `spec` into the ClusterNetwork's spec, as a user would with `kubectl edit`.
    #[track_caller]
    pub(crate) fn edit_network(&self, spec: &Value) {
        self.ok(&[
            "patch",
            "clusternetwork",
            "default",
            "--type=merge",
            "--patch",
            &format!(r#"{{"spec":{spec}}}"#),
        ]);
    }

    /// Patches the node selector of kube-proxy.
    #[track_caller]
    pub(crate) fn select_kube_proxy_nodes(&self, selector: &Value) {
        let patch = format!(r#"{{"spec":{{"template":{{"spec":{{"nodeSelector":{selector}}}}}}}}}"#);
        self.ok(&["--namespace=kube-system", "patch", "daemonset", "kube-proxy", "--patch", &patch]);
    }

    /// Returns the `spec` of the ClusterNetwork.
    pub(crate) fn network(&self) -> Value {
        self.json(&["get", "clusternetwork", "default"])["spec"].take()
    }

    /// Creates the Secret with the encryption password, using the commands from the guide.
    pub(crate) fn create_password(&self) {
        let file = self.control().folder().join("password");
        let mut command = std::process::Command::new(tartan_kubernetes::programs().unwrap().join("tartan"));
        tartan_kubernetes::run(command.args(["encryption", "password"]).arg(&file)).unwrap();
        let from = format!("--from-file={}", file.display());
        self.ok(&["--namespace", NAMESPACE, "create", "secret", "generic", "encryption", &from]);
    }

    /// Waits until traffic between all nodes is encrypted.
    #[track_caller]
    pub(crate) fn wait_until_encrypted(&self) {
        wait_until("all peers are encrypted", WAIT_TIMEOUT, || self.is_encrypted());
    }

    /// Turns encryption off, and waits until all peers use VXLAN or direct routes instead of the sleeve tunnel.
    #[track_caller]
    pub(crate) fn end_encryption(&self) {
        self.edit_network(&serde_json::json!({"encryption": "off"}));
        wait_until("no node uses the sleeve", WAIT_TIMEOUT, || {
            let peers = self.json(&["tartan", "peers"]);
            let rows = peers.as_object().into_iter().flatten().flat_map(|(_, rows)| rows.as_array().unwrap());
            rows.filter(|row| row["path"] == "vxlan" || row["path"] == "direct").count() == 6
        });
    }

    /// Waits until the pod resolves the Service `web` in its namespace to these addresses through CoreDNS.
    #[track_caller]
    pub(crate) fn wait_for_name(&self, namespace: &str, pod: &str, addresses: &[IpAddr]) {
        let name = format!("web.{namespace}.svc.cluster.local");
        wait_until("the Service's name resolves", WAIT_TIMEOUT, || {
            let lookup = ["--namespace", namespace, "exec", pod, "--", "nslookup", &name];
            let answer = self.control().kubectl(&lookup).output().unwrap().stdout;
            addresses
                .iter()
                .all(|address| String::from_utf8_lossy(&answer).contains(&format!("Address: {address}\n")))
        });
    }

    /// Runs `kubectl` with these arguments and returns its output. Panics on failure.
    #[track_caller]
    pub(crate) fn ok(&self, words: &[&str]) -> String {
        self.kubectl(words).unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Runs the commands of a page of the manual, and checks that the page shows their real output.
    pub(crate) fn check_page(&self, page: &str) {
        let kubectl = self.control().kubectl(&[]);
        let scripts = kubectl.get_args().next().map(Path::new).and_then(Path::parent).unwrap();
        let path = format!("{}:{}:/usr/bin:/bin", scripts.display(), tartan_scenarios::programs().display());
        let work = tempfile::tempdir().unwrap();
        tartan_docs::Transcript::read(page).check(|_, script| {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-euc", script]).env("PATH", &path).current_dir(work.path());
            shell.stdin(std::process::Stdio::null()).output().unwrap()
        });
    }

    /// Creates a namespace, which is deleted when the returned guard is dropped.
    pub(crate) fn namespace(&self, name: &'static str) -> Namespace<'_> {
        self.ok(&["create", "namespace", name]);
        // Pods cannot be created until the namespace has its default service account.
        wait_until("the namespace has its service account", WAIT_TIMEOUT, || {
            self.kubectl(&["get", "serviceaccount", "default", "--namespace", name]).is_ok()
        });
        Namespace { cluster: self, name }
    }
}

impl Deref for Shared {
    type Target = Cluster;
    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let pods = self.kubectl(&["get", "pods", "--all-namespaces", "--output=wide"]);
            eprintln!("{}", pods.unwrap_or_default());
            let agents = ["--namespace=tartan-system", "--selector=app.kubernetes.io/name=tartan"];
            let log = self.kubectl(&[&["logs", "--tail=20", "--prefix"][..], &agents].concat());
            eprintln!("{}", log.unwrap_or_default());
            // Clear any injected faults, because the next test needs a working API server.
            let mended = Proxy::at(&self.control().folder()).set(Faults::default());
            mended.map_or_else(|error| eprintln!("{error:#}"), drop);
        }
        if self.is_ours {
            Cluster::down(self.name()).map_or_else(|error| eprintln!("{error:#}"), drop);
        }
    }
}

/// Runs a function when it is dropped, so that a test that fails still restores the shared cluster.
pub(crate) struct Restore<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for Restore<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// A Kubernetes namespace that belongs to one test, and is deleted on drop.
pub(crate) struct Namespace<'a> {
    cluster: &'a Shared,
    name: &'static str,
}

impl Namespace<'_> {
    /// Runs `kubectl` in this namespace and returns its output. Panics on failure.
    #[track_caller]
    pub(crate) fn ok(&self, words: &[&str]) -> String {
        self.cluster.ok(&[&["--namespace", self.name], words].concat())
    }

    /// Creates pods, each given as `name@node`, and waits until they are ready. Each pod's `app` label is its name.
    #[track_caller]
    pub(crate) fn pods(&self, pods: &[&str]) -> Vec<RunningPod> {
        let objects: Vec<String> = pods.iter().map(|pod| self.pod(pod)).collect();
        self.cluster.apply(&objects.join("---\n")).unwrap_or_else(|error| panic!("{error:#}"));
        let names: Vec<&str> = pods.iter().map(|pod| pod.split('@').next().unwrap()).collect();
        let wait = ["wait", "pods", "--for=condition=Ready", "--timeout=90s"];
        self.ok(&[&wait[..], &names].concat());
        names.iter().map(|name| self.running(name)).collect()
    }

    fn pod(&self, pod: &str) -> String {
        let (name, node) = pod.split_once('@').expect("name@node");
        let namespace = self.name;
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}}}\nspec:\n  \
             nodeName: {node}\n  terminationGracePeriodSeconds: 1\n  containers: [{{name: c, image: '{PLAIN}'}}]\n"
        )
    }

    /// Returns the running pod with this name. Panics if there is none.
    #[track_caller]
    pub(crate) fn running(&self, name: &str) -> RunningPod {
        let pods = self.all();
        let pod = pods.iter().find(|pod| pod.name.name.as_str() == name);
        pod.unwrap_or_else(|| panic!("no {name} in {pods:?}")).clone()
    }

    /// Returns all running pods in this namespace.
    #[track_caller]
    pub(crate) fn all(&self) -> Vec<RunningPod> {
        self.cluster.running(self.name).unwrap_or_else(|error| panic!("{error:#}"))
    }
}

impl Drop for Namespace<'_> {
    fn drop(&mut self) {
        // Do not wait for the deletion, which would delay other tests.
        let delete = self.cluster.kubectl(&["delete", "namespace", self.name, "--wait=false"]);
        delete.map_or_else(|error| eprintln!("{error:#}"), drop);
    }
}

/// Connects over TCP from the network namespace `from`, and returns the server's reply: its pod's `namespace/name` and the
/// client's address. Returns `None` on failure or timeout.
pub(crate) fn ask(from: &Path, address: IpAddr, port: u16) -> Option<String> {
    inside(from, || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, port), REPLY_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT)).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        Some(answer)
    })
}

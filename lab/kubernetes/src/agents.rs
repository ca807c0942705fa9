//! Runs agents as plain processes against an API server. There is no kubelet, and pods are created by calling Tartan's CNI
//! plugin directly. This tests the agent's use of the API faster than a full [`Cluster`](crate::Cluster), and also with older
//! Kubernetes versions.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_model::{Family, PodName};
use tartan_netlab::error::{Usage, require_root};
use tartan_netlab::names::{LabName, LabNode};
use tartan_netlab::pod::{self, NewPod};
use tartan_netlab::programs::Programs;
use tartan_netlab::state::{self, NodeState, PodState, State};
use tartan_netlab::store::LabStore;
use tartan_netlab::wire::{self, Layout};
use tartan_netlab::{agent, cni, network};

use crate::cache::{Cache, Release};
use crate::command::{feed, run};
use crate::control::{Control, PORT, TOKENS};
use crate::daemon::{ends_of_logs, wait_until};
use crate::pki::{self, AUTHORITY, Authority};
use crate::proxy::Proxy;

/// Maximum time for the agents to start and find each other.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The line in the agent's configuration that selects the Kubernetes store.
const STORE: &str = "store = \"kubernetes\"\n";
/// Shell script that runs the program `$2` with the directory `$1` at the path of a pod's service account. It mounts a tmpfs
/// over `/var`, so that the path is not created on the host. Because the program may be under `/var`, it is first bind-mounted
/// at `$3`, a file in the lab's directory, and runs from there.
const WITH_ACCOUNT: &str = "mount --bind \"$2\" \"$3\"; mount -t tmpfs tmpfs /var; \
                            mkdir -p /var/run/secrets/kubernetes.io; \
                            ln -s \"$1\" /var/run/secrets/kubernetes.io/serviceaccount; shift 2; exec \"$@\"";
/// The namespace that holds the kubelets' heartbeat Leases.
const LEASES: &str = "kube-node-lease";

/// An API server behind a fault-injecting proxy, and agents that connect through the proxy. It is also a lab: all `tartan lab`
/// commands work on it, except those that create nodes.
#[derive(Debug)]
pub struct Agents {
    control: Control,
    programs: Programs,
    /// The directory of the programs.
    directory: PathBuf,
}

/// The cluster configuration that the agents start with.
#[derive(Debug, Clone, Copy)]
pub struct Setup<'a> {
    /// The Kubernetes release of the API server.
    pub version: Release,
    /// The pod CIDRs of each node. If a node has none, its agent claims address blocks itself.
    pub ranges: &'a [&'a [&'a str]],
    /// Network settings that override the preset `canal`, as `key=value`.
    pub settings: &'a [&'a str],
}

impl Agents {
    /// Starts an API server, and agents on the nodes `n1`, `n2` and so on. Cleans up if that fails.
    ///
    /// # Errors
    /// Fails with [`Usage`] if the cache is incomplete, and otherwise if an agent does not become healthy in time.
    pub fn up(lab: &LabName, cache: &Cache, setup: Setup<'_>) -> Result<Agents> {
        Agents::of_build(&crate::programs()?, lab, cache, setup)
    }

    /// Like [`Agents::up`], with the programs and CRDs of the build in the directory `programs`.
    ///
    /// # Errors
    /// Fails as [`Agents::up`] does.
    pub fn of_build(programs: &Path, lab: &LabName, cache: &Cache, setup: Setup<'_>) -> Result<Agents> {
        require_root()?;
        if let Some(why) = cache.lacks_api_server(setup.version) {
            bail!(Usage(why));
        }
        let layout = Layout::plain(Family::Ipv4);
        let control = Control { lab: lab.clone(), cache: cache.clone(), version: setup.version, layout };
        let agents = Agents { control, programs: Programs::within(programs)?, directory: programs.into() };
        agents.build(setup)?;
        Ok(agents)
    }

    /// Returns the lab's name.
    pub fn name(&self) -> &LabName {
        &self.control.lab
    }

    /// Returns the directory of the programs that the agents started with.
    pub fn programs(&self) -> &Path {
        &self.directory
    }

    /// Returns the control plane.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Returns the proxy between the agents and the API server.
    pub fn proxy(&self) -> Proxy {
        Proxy::at(&self.control.folder())
    }

    /// Applies objects directly to the API server, bypassing the proxy.
    ///
    /// # Errors
    /// Fails with `kubectl`'s message if an object is rejected.
    pub fn write(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        // Some tests write fields that the server does not know.
        let words = ["apply", "--server-side", "--force-conflicts", "--validate=false", "--filename=-"];
        feed(&mut self.control.kubectl(&words), &list.to_string())
    }

    /// Creates a Pod object, and then the pod's interface through the CNI plugin. The namespace is `default` unless `name`
    /// includes one, as in `shop/web`.
    ///
    /// # Errors
    /// Fails if the object or the interface cannot be created.
    pub fn add_pod(&self, node: &str, name: &str, labels: &[(&str, &str)]) -> Result<PodState> {
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        let pod: PodName = format!("{namespace}/{name}").parse()?;
        let labels: BTreeMap<String, String> =
            labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        self.write(&[json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": namespace, "labels": labels},
            "spec": {
                "nodeName": node,
                "automountServiceAccountToken": false,
                "containers": [{"name": "c", "image": crate::PLAIN}],
            },
        })])?;
        let new =
            NewPod { name: pod, node: node.parse()?, network: "default".parse()?, labels: BTreeMap::new() };
        pod::add(self.name(), &new, &self.programs)
    }

    /// Removes a pod's interface, as a runtime does after the containers have exited. The Pod object remains.
    ///
    /// # Errors
    /// Fails if the pod does not exist, or if the plugin fails.
    pub fn end_pod(&self, name: &str) -> Result<()> {
        pod::remove(self.name(), &format!("default/{name}").parse()?)
    }

    /// Starts an agent on an additional node, without waiting for it. The test must already have connected the node to the
    /// lab's network at `index`, and created its Node object.
    ///
    /// # Errors
    /// Fails if the agent cannot be started.
    pub fn adopt(&self, node: &LabNode, index: u32) -> Result<()> {
        let address = Layout::plain(Family::Ipv4).node_address(index)?.address();
        state::change(self.name(), |state| {
            state.nodes.push(NodeState { name: node.clone(), index, address, behind: None });
            Ok(())
        })?;
        self.start_agent(node)
    }

    /// Restarts a node's agent as it would run in a pod: without a kubeconfig, with the API server's address in its
    /// environment, and with service account files. Returns the path of the token file.
    ///
    /// # Errors
    /// Fails if the agent does not stop, or cannot be started.
    pub fn restart_as_in_pod(&self, node: &LabNode) -> Result<PathBuf> {
        let lab = self.name();
        agent::end(lab, node, Signal::SIGTERM)?;
        agent::configure(lab, node, STORE)?;
        agent::start_by(lab, node, &self.wrap_as_in_pod(node, &self.programs.tartand())?)?;
        wait_until("the script has started the agent", STARTUP_TIMEOUT, || agent::pid(lab, node).is_some())?;
        Ok(lab.files(node).directory().join("account/token"))
    }

    /// Runs the manifest's installer on the node `n1`, with this text as the manifest's ClusterNetwork.
    ///
    /// # Errors
    /// Fails with the installer's message.
    pub fn run_installer(&self, network: &str) -> Result<()> {
        let node = LabNode::numbered(1);
        let file = self.name().files(&node).directory().join("network.yaml");
        fs::write(&file, network)?;
        let mut command = Command::new(self.programs.tartan());
        command.args(["lab", "--name", &self.name().to_string(), "node", "exec", node.as_str(), "--"]);
        command.arg(self.wrap_as_in_pod(&node, &self.programs.tartan())?);
        run(command.arg("create-network").arg(file))?;
        Ok(())
    }

    /// Writes a script that runs `program` with a pod's environment and service account files, and returns its path.
    fn wrap_as_in_pod(&self, node: &LabNode, program: &Path) -> Result<PathBuf> {
        let files = self.name().files(node);
        let (account, programs) = (files.directory().join("account"), files.directory().join("bin"));
        [&account, &programs].into_iter().try_for_each(fs::create_dir_all)?;
        fs::copy(self.control.folder().join(AUTHORITY), account.join(AUTHORITY))?;
        fs::write(account.join("namespace"), crate::NAMESPACE)?;
        fs::write(account.join("token"), TOKENS[0])?;
        // The file's name becomes the name of the process.
        let mount_point = programs.join(program.file_name().unwrap_or_default());
        fs::write(&mount_point, "")?;
        let script = format!(
            "#!/bin/sh\nexport KUBERNETES_SERVICE_HOST={} KUBERNETES_SERVICE_PORT={PORT}\n\
             exec unshare --mount --propagation slave sh -euc '{WITH_ACCOUNT}' sh {account:?} {program:?} {mount_point:?} \"$@\"\n",
            self.control.proxy()?,
        );
        // The lab finds an agent by its process name, so the wrapper script needs a different name.
        let wrapper = programs.join("as-in-pod");
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        Ok(wrapper)
    }

    /// Waits until every agent is healthy and has found all others.
    ///
    /// # Errors
    /// Fails with the end of the agent's log if an agent is not healthy in time.
    pub fn wait(&self) -> Result<()> {
        let nodes = state::load(self.name())?.nodes;
        nodes.iter().try_for_each(|node| {
            agent::wait_until_healthy(self.name(), &node.name, nodes.len() - 1, STARTUP_TIMEOUT, &|| Ok(()))
        })
    }

    fn build(&self, setup: Setup<'_>) -> Result<()> {
        let Setup { ranges, settings, .. } = setup;
        let settings: Vec<String> = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let network = network::build("canal", &families(ranges), &settings)?;
        let (lab, layout) = (self.name(), Layout::plain(Family::Ipv4));
        let node = |index: u32| -> Result<NodeState> {
            Ok(NodeState {
                behind: None,
                name: LabNode::numbered(index),
                index,
                address: layout.node_address(index)?.address(),
            })
        };
        let nodes = (1..).zip(ranges).map(|(index, _)| node(index)).collect::<Result<Vec<_>>>()?;
        // The control plane has index 0.
        let next_index = u32::try_from(nodes.len())? + 1;
        state::create(&State {
            name: lab.clone(),
            preset: "canal".into(),
            families: families(ranges),
            underlay: Family::Ipv4,
            is_dual: false,
            store: LabStore::default(),
            links: layout.links,
            uplinks: layout.uplinks,
            racks: None,
            settings,
            next_index,
            nodes: nodes.clone(),
            routers: Vec::new(),
            nat_routers: Vec::new(),
            pods: Vec::new(),
            faults: Vec::new(),
        })?;
        wire::create(lab, layout)?;
        let authority = Authority::new()?;
        self.control.prepare(&authority)?;
        self.control.write_scripts()?;
        self.control.start_api()?;
        self.control.start_proxy()?;
        self.define(serde_json::to_value(network)?, &nodes, ranges)?;
        for node in &nodes {
            wire::plug(lab, node.name.as_str(), node.index, layout)?;
            self.start_agent(&node.name)?;
        }
        self.wait()
    }

    /// Creates the objects that must exist before the agents start: CRDs, namespaces, the network, Nodes and their Leases.
    fn define(&self, network: Value, nodes: &[NodeState], ranges: &[&[&str]]) -> Result<()> {
        let manifest = run(Command::new(self.programs.tartan()).arg("manifest"))?;
        let kinds =
            manifest.split("\n---\n").filter(|object| object.contains("kind: CustomResourceDefinition"));
        // Skip validation, as the guide advises for API servers that do not support validation rules.
        let words = ["apply", "--validate=false", "--filename=-"];
        feed(&mut self.control.kubectl(&words), &kinds.collect::<Vec<_>>().join("\n---\n"))?;
        let established = ["wait", "--for=condition=Established", "crd", "--all", "--timeout=30s"];
        run(&mut self.control.kubectl(&established))?;
        let namespaces = ["default", "kube-system", LEASES]
            .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
        self.write(&namespaces)?;
        let now = run(Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%S.000000Z"]))?;
        // A Pod needs a service account, even if it does not use it.
        let metadata = json!({"name": "default", "namespace": "default"});
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
        let mut objects = vec![account, network];
        for (node, ranges) in nodes.iter().zip(ranges) {
            let mut spec = json!({});
            if let Some(first) = ranges.first() {
                spec = json!({"podCIDR": first, "podCIDRs": ranges});
            }
            let metadata = json!({"name": node.name, "labels": {"kubernetes.io/hostname": node.name}});
            objects.push(json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "spec": spec}));
            // A kubelet would renew the Lease every 10 s. There is no kubelet here, so give it a long duration.
            objects.push(json!({
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": node.name, "namespace": LEASES},
                "spec": {"holderIdentity": node.name, "leaseDurationSeconds": 3600, "renewTime": now.trim()},
            }));
        }
        self.write(&objects)
    }

    fn start_agent(&self, node: &LabNode) -> Result<()> {
        let (lab, files) = (self.name(), self.name().files(node));
        agent::configure(lab, node, STORE)?;
        fs::copy(self.control.folder().join(AUTHORITY), files.directory().join(AUTHORITY))?;
        let config = files.directory().join("api.conf");
        let url = format!("https://{}:{PORT}", self.control.proxy()?);
        pki::write_client_config(&config, &url, json!({"token": TOKENS[0]}))?;
        let mut settings = OpenOptions::new().append(true).open(files.config())?;
        writeln!(settings, "kubeconfig = {config:?}")?;
        cni::configure(lab, node, &self.programs)?;
        agent::start(lab, node, &self.programs)
    }
}

/// Stops and removes the whole lab.
impl Drop for Agents {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", ends_of_logs(&self.name().directory()));
        }
        if let Err(error) = tartan_netlab::down::down(self.name()) {
            eprintln!("{error:#}");
        }
    }
}

/// Returns both address families if any range is IPv6, and otherwise only IPv4.
fn families(ranges: &[&[&str]]) -> Vec<Family> {
    let has_ipv6 = ranges.iter().flat_map(|ranges| ranges.iter()).any(|range| range.contains(':'));
    if has_ipv6 { Family::ALL.to_vec() } else { vec![Family::Ipv4] }
}

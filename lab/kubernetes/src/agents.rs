//! Agents as plain programs on an API server: no kubelet, and pods that only Tartan's plugin knows. What an agent makes of the API's
//! answers is seen sooner than in a whole [`Cluster`](crate::Cluster), and on older versions, too.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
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

/// How long agents may take to find each other.
const PATIENCE: Duration = Duration::from_secs(60);

/// The line about the store in the configuration of agents.
const STORE: &str = "store = \"kubernetes\"\n";
/// Runs the program `$2` with the folder `$1` at the place of a pod's service account. `/var` is hidden, so that the machine gets no
/// such place. The program may be below `/var`, so it is first mounted at `$3`, a file in the lab's directory, and runs from there.
const WITH_ACCOUNT: &str = "mount --bind \"$2\" \"$3\"; mount -t tmpfs tmpfs /var; \
                            mkdir -p /var/run/secrets/kubernetes.io; \
                            ln -s \"$1\" /var/run/secrets/kubernetes.io/serviceaccount; shift 2; exec \"$@\"";
/// The namespace in which kubelets show that their nodes are alive.
const LEASES: &str = "kube-node-lease";

/// An API server with a proxy before it, and agents that ask the proxy. It is a lab, too: all verbs of `tartan lab` work but those
/// that make nodes.
#[derive(Debug)]
pub struct Agents {
    control: Control,
    programs: Programs,
}

/// What agents are to find.
#[derive(Debug, Clone, Copy)]
pub struct Setup<'a> {
    /// Whose API server it is.
    pub version: Release,
    /// For each node the ranges that the cluster gives it for its pods; without any, agents claim blocks.
    pub ranges: &'a [&'a [&'a str]],
    /// What differs from the preset `canal`, as `key=value`.
    pub settings: &'a [&'a str],
}

impl Agents {
    /// Brings up an API server, and agents on nodes `n1`, `n2` and so on. Takes it down again if that fails.
    ///
    /// # Errors
    /// [`Usage`] when the cache lacks the version; when an agent is not healthy in time.
    pub fn up(lab: &LabName, cache: &Cache, setup: Setup<'_>) -> Result<Agents> {
        require_root()?;
        if let Some(why) = cache.lacks() {
            bail!(Usage(why));
        }
        let layout = Layout::plain(Family::Ipv4);
        let control = Control { lab: lab.clone(), cache: cache.clone(), version: setup.version, layout };
        let agents = Agents { control, programs: Programs::within(&crate::programs()?)? };
        agents.build(setup)?;
        Ok(agents)
    }

    /// The lab's name.
    pub fn name(&self) -> &LabName {
        &self.control.lab
    }

    /// The API server and what belongs to it.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// The proxy between the agents and the API server.
    pub fn proxy(&self) -> Proxy {
        Proxy::at(&self.control.folder())
    }

    /// Writes objects past the proxy.
    ///
    /// # Errors
    /// What `kubectl` says of one that is refused.
    pub fn write(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        // Some tests write fields that the server does not know.
        let words = ["apply", "--server-side", "--force-conflicts", "--validate=false", "--filename=-"];
        feed(&mut self.control.kubectl(&words), &list.to_string())
    }

    /// Makes a pod: its object, and then its interface by the plugin. It is in the namespace `default` unless its name begins with
    /// another one, as in `shop/web`.
    ///
    /// # Errors
    /// When the object or the interface is refused.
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

    /// Takes a pod's interface away, as a runtime does when its containers have ended. The object stays.
    ///
    /// # Errors
    /// When there is no such pod, or the plugin refuses.
    pub fn end_pod(&self, name: &str) -> Result<()> {
        pod::remove(self.name(), &format!("default/{name}").parse()?)
    }

    /// Starts an agent on a node that a test has plugged into the wire, with this number there, and has written a Node of. It is
    /// not waited for.
    ///
    /// # Errors
    /// When the agent cannot be started.
    pub fn adopt(&self, node: &LabNode, index: u32) -> Result<()> {
        let address = Layout::plain(Family::Ipv4).node_address(index)?.address();
        state::change(self.name(), |state| {
            state.nodes.push(NodeState { name: node.clone(), index, address, behind: None });
            Ok(())
        })?;
        self.start_agent(node)
    }

    /// Starts a node's agent again as a pod has it: without a kubeconfig, with the API server's address in its environment, and
    /// with the files of a service account. Returns the file with its token.
    ///
    /// # Errors
    /// When the agent does not end, or cannot be started.
    pub fn restart_as_in_pod(&self, node: &LabNode) -> Result<PathBuf> {
        let (lab, files) = (self.name(), self.name().files(node));
        agent::end(lab, node, Signal::SIGTERM)?;
        agent::configure(lab, node, STORE)?;
        let (account, programs) = (files.directory().join("account"), files.directory().join("bin"));
        [&account, &programs].into_iter().try_for_each(fs::create_dir_all)?;
        fs::copy(self.control.folder().join(AUTHORITY), account.join(AUTHORITY))?;
        fs::write(account.join("namespace"), crate::NAMESPACE)?;
        fs::write(account.join("token"), TOKENS[0])?;
        // The file's name becomes the name of the agent's process.
        let mount_point = programs.join("tartand");
        fs::write(&mount_point, "")?;
        let script = format!(
            "#!/bin/sh\nexport KUBERNETES_SERVICE_HOST={} KUBERNETES_SERVICE_PORT={PORT}\n\
             exec unshare --mount --propagation slave sh -euc '{WITH_ACCOUNT}' sh {account:?} {:?} {mount_point:?} \"$@\"\n",
            self.control.proxy()?,
            self.programs.tartand(),
        );
        // The lab recognizes an agent by the name of its process, which the script must not have before it.
        let wrapper = programs.join("as-in-pod");
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        agent::start_by(lab, node, &wrapper)?;
        wait_until("the script has started the agent", PATIENCE, || agent::pid(lab, node).is_some())?;
        Ok(account.join("token"))
    }

    /// Waits until every agent is healthy and has found all others.
    ///
    /// # Errors
    /// When one does not in time; with the end of its log.
    pub fn wait(&self) -> Result<()> {
        let nodes = state::load(self.name())?.nodes;
        nodes.iter().try_for_each(|node| {
            agent::wait_until_healthy(self.name(), &node.name, nodes.len() - 1, PATIENCE, &|| Ok(()))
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
        // The control plane has number 0.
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

    /// Writes what a cluster has before its agents start.
    fn define(&self, network: Value, nodes: &[NodeState], ranges: &[&[&str]]) -> Result<()> {
        let manifest = run(Command::new(self.programs.tartan()).arg("manifest"))?;
        let kinds =
            manifest.split("\n---\n").filter(|object| object.contains("kind: CustomResourceDefinition"));
        // As the guide says for servers that do not know validation rules.
        let words = ["apply", "--validate=false", "--filename=-"];
        feed(&mut self.control.kubectl(&words), &kinds.collect::<Vec<_>>().join("\n---\n"))?;
        let established = ["wait", "--for=condition=Established", "crd", "--all", "--timeout=30s"];
        run(&mut self.control.kubectl(&established))?;
        let namespaces = ["default", "kube-system", LEASES]
            .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
        self.write(&namespaces)?;
        let now = run(Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%S.000000Z"]))?;
        // Pods have one, whether it is used or not.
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
            // A kubelet renews it every 10 s. Nobody does here, so it lasts.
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

/// Everything of it ends with this value.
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

/// The families of these ranges; IPv4 if there are none.
fn families(ranges: &[&[&str]]) -> Vec<Family> {
    let has_ipv6 = ranges.iter().flat_map(|ranges| ranges.iter()).any(|range| range.contains(':'));
    if has_ipv6 { Family::ALL.to_vec() } else { vec![Family::Ipv4] }
}

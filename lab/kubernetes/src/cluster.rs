//! A full kubeadm cluster: starts it without a pod network, installs Tartan as users do, and removes it completely.

mod install;
mod pods;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;
use tartan_netlab::error::{Usage, require_root};
use tartan_netlab::names::{DIRECTORY, LabName};
use tartan_netlab::{parallel, wire};

use crate::cache::{Cache, Release};
use crate::cgroups;
use crate::command::run;
use crate::control::{self, Control};
use crate::daemon::{ends_of_logs, wait_until};
use crate::kubeadm::{self, Options};
use crate::node::Node;

pub use install::NAMESPACE;
pub(crate) use install::{image_archive, manifest};
pub use pods::RunningPod;

/// Maximum time until the controllers have started.
const CONTROLLERS_TIMEOUT: Duration = Duration::from_secs(60);
/// The file with the cluster's options and its number of workers. It is written when the cluster is up.
const COMPLETE: &str = "complete";
const WORKER_IMAGES: [&str; 3] = ["plain", "kube-proxy", "coredns"];
const CONTROL_IMAGES: [&str; 4] = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

/// A running kubeadm cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    lab: LabName,
    cache: Cache,
    options: Options,
    workers: u32,
}

impl Cluster {
    /// Starts a control plane node and two workers, without a pod network. Cleans up if that fails.
    ///
    /// # Errors
    /// Fails with [`Usage`] if the cache is incomplete or the name is taken, and otherwise if a program does not start in time.
    pub fn up(lab: &LabName, cache: &Cache, options: Options) -> Result<Cluster> {
        Cluster::with_workers(lab, cache, options, 2)
    }

    /// Starts a cluster with two or more workers, as [`Cluster::up`] does.
    pub(crate) fn with_workers(
        lab: &LabName,
        cache: &Cache,
        options: Options,
        workers: u32,
    ) -> Result<Cluster> {
        require_root()?;
        if let Some(why) = cache.lacks() {
            bail!(Usage(why));
        }
        claim(lab)?;
        let cluster = Cluster { lab: lab.clone(), cache: cache.clone(), options, workers };
        cluster.build().map_err(|error| {
            let error = anyhow!("{error:#}\n{}", ends_of_logs(&lab.directory()));
            match Cluster::down(lab) {
                Ok(_) => error,
                Err(also) => error.context(format!("{also:#}")),
            }
        })?;
        Ok(cluster)
    }

    /// Returns the cluster with this name, if it is running.
    pub fn find(lab: &LabName, cache: &Cache) -> Option<Cluster> {
        let (options, workers) =
            serde_json::from_slice(&fs::read(lab.directory().join(COMPLETE)).ok()?).ok()?;
        Some(Cluster { lab: lab.clone(), cache: cache.clone(), options, workers })
    }

    /// Stops and removes a cluster, or the remains of one. Returns false if there was nothing to remove.
    ///
    /// # Errors
    /// Fails if something cannot be removed. Everything else is still removed.
    pub fn down(lab: &LabName) -> Result<bool> {
        let nodes = fs::read_dir(lab.directory()).into_iter().flatten().flatten();
        let groups: Vec<_> = nodes.flat_map(|node| cgroups::of_node(&node.path())).collect();
        let was_there = tartan_netlab::down::down(lab);
        let removed = cgroups::remove(&groups);
        let was_there = was_there?;
        removed.map(|()| was_there)
    }

    /// Returns the options that the cluster was started with.
    pub fn options(&self) -> Options {
        self.options
    }

    pub fn name(&self) -> &LabName {
        &self.lab
    }

    /// Returns the cluster's control plane.
    pub fn control(&self) -> Control {
        let (lab, cache) = (self.lab.clone(), self.cache.clone());
        Control { lab, cache, version: Release::Current, layout: self.options.layout() }
    }

    /// Returns the first two workers, `n1` and `n2`.
    pub fn nodes(&self) -> [Node; 2] {
        [self.worker(1), self.worker(2)]
    }

    pub(crate) fn workers(&self) -> Vec<Node> {
        (1..=self.workers).map(|index| self.worker(index)).collect()
    }

    /// Returns the control plane's node and the workers.
    pub fn all_nodes(&self) -> Vec<Node> {
        [vec![self.control_node()], self.workers()].concat()
    }

    /// Returns a node's address in each of the cluster's families.
    ///
    /// # Errors
    /// Fails if the node's index is outside the lab's address range.
    pub fn addresses(&self, node: &Node) -> Result<Vec<IpAddr>> {
        self.options.addresses(node.index())
    }

    /// Simulates a power loss on a node, and boots the node again.
    ///
    /// # Errors
    /// Fails if the node is not running, or does not boot.
    pub fn reboot(&self, node: &Node) -> Result<()> {
        node.halt(self.options.layout())?;
        node.boot(self.options.layout())
    }

    /// Runs `kubectl`, and returns its stdout.
    ///
    /// # Errors
    /// Fails with `kubectl`'s stderr if the command fails.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.control().kubectl(arguments))
    }

    /// Returns true if every agent reports an encrypted path to every other node.
    pub fn is_encrypted(&self) -> bool {
        let output = self.kubectl(&["tartan", "peers", "--output=json"]).unwrap_or_default();
        let peers: BTreeMap<String, Vec<Value>> = serde_json::from_str(&output).unwrap_or_default();
        let nodes = self.all_nodes().len();
        peers.values().flatten().filter(|peer| peer["sealed"] == true).count() == nodes * (nodes - 1)
    }

    fn control_node(&self) -> Node {
        Node::new(&self.lab, &self.cache, control::CONTROL_MACHINE, control::INDEX)
    }

    fn worker(&self, index: u32) -> Node {
        Node::new(&self.lab, &self.cache, &format!("n{index}"), index)
    }

    fn build(&self) -> Result<()> {
        wire::create(&self.lab, self.options.layout())?;
        let control = self.control();
        control.write_scripts()?;
        let first = self.control_node();
        let workers = self.workers();
        self.boot(&first, &CONTROL_IMAGES)?;
        thread::scope(|scope| {
            let init = scope.spawn(|| kubeadm::init(&first, &control, self.options));
            let booted = workers.iter().try_for_each(|node| self.boot(node, &[]));
            init.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(booted)
        })?;
        control.start_proxy()?;
        parallel::each(workers.clone(), workers.len(), |node| kubeadm::join(&node, &control, self.options))?;
        wait_until("all nodes have their pod ranges", CONTROLLERS_TIMEOUT, || {
            let ranges = self.kubectl(&["get", "nodes", "--output=jsonpath={.items[*].spec.podCIDR}"]);
            ranges.is_ok_and(|ranges| ranges.split_whitespace().count() == self.all_nodes().len())
        })?;
        // No pod can be created until the default service account exists.
        wait_until("the namespace `default` has its service account", CONTROLLERS_TIMEOUT, || {
            self.kubectl(&["get", "serviceaccount", "default"]).is_ok()
        })?;
        Ok(fs::write(
            self.lab.directory().join(COMPLETE),
            serde_json::to_vec(&(self.options, self.workers))?,
        )?)
    }

    fn boot(&self, node: &Node, more_images: &[&str]) -> Result<()> {
        node.boot(self.options.layout())?;
        WORKER_IMAGES.iter().chain(more_images).try_for_each(|name| node.import(&self.cache.image(name)))
    }
}

/// Reserves the cluster's name by creating its directory. If two processes start the same cluster at once, only one succeeds.
fn claim(lab: &LabName) -> Result<()> {
    fs::create_dir_all(DIRECTORY).with_context(|| format!("cannot create {DIRECTORY}"))?;
    match fs::create_dir(lab.directory()) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(Usage(format!(
            "{lab} is already running or was not fully removed; remove it: cargo xtask kubernetes down --name {lab}"
        ))),
        other => other.with_context(|| format!("cannot create {}", lab.directory().display())),
    }
}

//! A cluster with everything that the suites expect: Tartan, images, zones and a pool for LoadBalancer Services.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use tartan_model::Family;
use tartan_netlab::names::OUTSIDE;
use tartan_netlab::programs::spawn_in;
use tartan_netlab::{parallel, wire};

use super::images;
use super::settings::Settings;
use super::suites::Suites;
use crate::cache::{Cache, Release};
use crate::cluster::{Cluster, NAMESPACE};
use crate::command::feed;
use crate::daemon::wait_until;
use crate::kubeadm::ProxyMode;

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The longest tests replace a pod on each worker in turn, five times, and each pod takes a minute to end.
const TEST_TIMEOUT_PER_WORKER: Duration = Duration::from_secs(8 * 60);
const ENCRYPTION_TIMEOUT: Duration = Duration::from_secs(90);

/// A running cluster. Dropping it saves the agents' logs, and removes the cluster.
pub(super) struct Testbed {
    cluster: Cluster,
    cache: Cache,
    agents_log: PathBuf,
    is_kept: bool,
}

impl Testbed {
    /// Starts a cluster without a pod network.
    pub(super) fn start(
        settings: &Settings,
        cache: &Cache,
        agents_log: PathBuf,
        is_kept: bool,
    ) -> Result<Testbed> {
        let name = format!("conformance-{}", settings.preset).parse()?;
        let cluster = Cluster::with_workers(&name, cache, settings.options(), settings.workers)?;
        Ok(Testbed { cluster, cache: cache.clone(), agents_log, is_kept })
    }

    /// Starts a test on the outside host. It gets none of the caller's credentials or proxy settings.
    pub(super) fn spawn(&self, test: &mut Command) -> Result<Child> {
        let home = self.cluster.control().folder();
        test.env_clear().env("HOME", &home).env("KUBECONFIG", home.join("admin.conf"));
        let programs = self.cache.program(Release::Current, "");
        test.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
        spawn_in(wire::open(&self.cluster.name().netns(OUTSIDE))?.as_fd(), test)
    }

    /// Returns the time limit for one test.
    pub(super) fn test_timeout(&self) -> Duration {
        TEST_TIMEOUT_PER_WORKER.mul_f64(self.cluster.workers().len() as f64)
    }

    /// Deletes the pods that the ClusterNetworkPolicy tests share.
    pub(super) fn remove_policy_pods(&self) -> Result<()> {
        self.cluster
            .kubectl(&["delete", "namespaces", "--selector=conformance-house", "--wait=false"])
            .map(drop)
    }

    pub(super) fn agent_restarts(&self) -> Result<u32> {
        let format = "--output=jsonpath={.items[*].status.containerStatuses[*].restartCount}";
        let counts = self.cluster.kubectl(&["get", "pods", "--namespace", NAMESPACE, format])?;
        Ok(counts.split_whitespace().map(str::parse::<u32>).sum::<Result<_, _>>()?)
    }

    fn save_diagnostics(&self) -> Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(&self.agents_log)?;
        for arguments in [
            &["get", "pods", "--namespace", NAMESPACE, "--output=wide"][..],
            &["tartan", "status"],
            &["tartan", "peers"],
            &["logs", "--namespace", NAMESPACE, "daemonset/tartan", "--all-pods", "--tail=-1"],
            &[
                "logs",
                "--namespace",
                NAMESPACE,
                "daemonset/tartan",
                "--all-pods",
                "--tail=200",
                "--previous",
                "--ignore-errors",
            ],
        ] {
            let output = self.cluster.control().kubectl(arguments).output()?;
            writeln!(file, "$ kubectl {}", arguments.join(" "))?;
            file.write_all(&[output.stdout, output.stderr].concat())?;
        }
        Ok(())
    }

    /// Imports the tests' images, and spreads the workers over zones.
    pub(super) fn prepare_nodes(&self, suites: &Suites) -> Result<()> {
        let work = tempfile::tempdir()?;
        let archive = work.path().join("images.tar");
        images::save(suites, &self.cache, work.path(), &archive)?;
        let nodes = self.cluster.all_nodes();
        parallel::each(nodes.clone(), nodes.len(), |node| node.import(&archive))?;
        for (node, zone) in self.cluster.workers().iter().zip(ZONES.iter().cycle()) {
            let label = format!("topology.kubernetes.io/zone={zone}");
            self.cluster.kubectl(&["label", "node", node.name(), &label])?;
        }
        Ok(())
    }

    /// Installs Tartan, and waits until the cluster has DNS.
    pub(super) fn install(&self, manifest: &str, requires_encryption: bool) -> Result<()> {
        let cluster = &self.cluster;
        let definitions = cluster.kubectl(&["tartan", "manifest", "--calico-crds"])?;
        feed(&mut cluster.control().kubectl(&["create", "--filename=-"]), &definitions)?;
        cluster.load_image(manifest)?;
        cluster.apply(manifest)?;
        cluster.wait_for_network()?;
        if cluster.options().proxy == ProxyMode::None {
            for family in cluster.options().families() {
                cluster.apply(&load_balancer_pool(*family).to_string())?;
            }
        }
        if requires_encryption {
            wait_until("all paths are encrypted", ENCRYPTION_TIMEOUT, || cluster.is_encrypted())?;
            println!("all paths between nodes are encrypted");
        }
        cluster.kubectl(&[
            "rollout",
            "status",
            "--namespace=kube-system",
            "deployment/coredns",
            "--timeout=3m",
        ])?;
        Ok(())
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        let name = self.cluster.name();
        // Print only after the cleanup, because printing panics once the terminal is closed.
        let mut result = self.save_diagnostics();
        if self.is_kept {
            eprintln!("to remove the cluster, run: cargo xtask kubernetes down --name {name}");
        } else {
            result = Cluster::down(name).and(result);
        }
        if let Err(error) = result {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Returns a pool in the nodes' subnet, whose addresses are announced by ARP or NDP.
fn load_balancer_pool(family: Family) -> Value {
    let (name, cidr) = match family {
        Family::Ipv4 => ("public-ipv4", "172.30.100.0/24"),
        Family::Ipv6 => ("public-ipv6", "fd00:30::100:0/120"),
    };
    json!({
        "apiVersion": "projectcalico.org/v3",
        "kind": "IPPool",
        "metadata": {"name": name},
        "spec": {"cidr": cidr, "allowedUses": ["LoadBalancer"]},
    })
}

//! Turns nodes into a cluster with `kubeadm init` and `kubeadm join`.

use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tartan_model::Family;
use tartan_netlab::wire::Layout;

use crate::cache::Release;
use crate::command::run;
use crate::control::Control;
use crate::fetch::{COREDNS, ETCD};
use crate::image::REGISTRY;
use crate::node::Node;

const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
/// The cluster's IPv4 and IPv6 pod CIDRs.
pub const PODS: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/56"];
const SERVICES: [&str; 2] = ["10.96.0.0/16", "fd00:10:96::/112"];

/// The settings of a cluster.
#[derive(Debug, Clone, Copy, Default, Args, Serialize, Deserialize)]
pub struct Options {
    /// The address families of nodes, pods and Services
    #[arg(long, value_enum, default_value_t)]
    pub family: Families,
    /// The mode of kube-proxy
    #[arg(long, value_enum, default_value_t)]
    pub proxy: ProxyMode,
}

/// The address families of a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum Families {
    /// IPv4 only
    #[default]
    Ipv4,
    /// IPv6 only
    Ipv6,
    /// Both, with IPv4 first
    Dual,
}

/// The mode of kube-proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProxyMode {
    /// Rules of iptables
    #[default]
    Iptables,
    /// Rules of nftables
    Nftables,
    /// No kube-proxy
    None,
}

impl Options {
    /// Returns the cluster's families, the primary one first.
    pub fn families(self) -> &'static [Family] {
        match self.family {
            Families::Ipv4 => &[Family::Ipv4],
            Families::Ipv6 => &[Family::Ipv6],
            Families::Dual => &[Family::Ipv4, Family::Ipv6],
        }
    }

    pub(crate) fn layout(self) -> Layout {
        let primary = if self.family == Families::Ipv6 { Family::Ipv6 } else { Family::Ipv4 };
        Layout { is_dual: self.family == Families::Dual, ..Layout::plain(primary) }
    }

    /// Returns the addresses of the node with this index on the lab's network.
    pub(crate) fn addresses(self, index: u32) -> Result<Vec<IpAddr>> {
        let address = |family: &Family| Ok(Layout::plain(*family).node_address(index)?.address());
        self.families().iter().map(address).collect()
    }

    fn ranges(self, [ipv4, ipv6]: [&str; 2]) -> String {
        let ranges = self.families().iter().map(|family| if *family == Family::Ipv4 { ipv4 } else { ipv6 });
        ranges.collect::<Vec<_>>().join(",")
    }
}

/// Starts the control plane on a node, and copies its credentials to the directory of `control`.
pub(crate) fn init(node: &Node, control: &Control, options: Options) -> Result<()> {
    let server = control.server()?;
    let init = json!({
        "apiVersion": API_VERSION,
        "kind": "InitConfiguration",
        "timeouts": {"kubeletHealthCheck": "40s", "controlPlaneComponentHealthCheck": "2m"},
        "localAPIEndpoint": {"advertiseAddress": server},
        "nodeRegistration": registration(&options.addresses(node.index())?),
    });
    // The nodes share the host, so they must not depend on or change its swap, its disk usage or the size of its conntrack
    // table.
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "cgroupfs",
        "failSwapOn": false,
        "oomScoreAdj": 0,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "50Mi"},
    });
    let proxy = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": if options.proxy == ProxyMode::Nftables { "nftables" } else { "iptables" },
        "oomScoreAdj": 0,
        "conntrack": {"maxPerCore": 0},
    });
    control.write_audit_policy()?;
    kubeadm(node, "init", &[init, cluster_configuration(control, options)?, kubelet, proxy])?;
    for (from, to) in [
        ("admin.conf", "admin.conf"),
        ("pki/ca.crt", "ca.crt"),
        ("pki/apiserver.crt", "server.crt"),
        ("pki/apiserver.key", "server.key"),
    ] {
        fs::copy(node.file(&format!("/etc/kubernetes/{from}"))?, control.folder().join(to))
            .with_context(|| format!("kubeadm has not written {from}"))?;
    }
    // This CoreDNS version does not support the `disable` option of the cache plugin, so remove it from the Corefile.
    let config = ["--namespace=kube-system", "configmap", "coredns"];
    let corefile = run(control.kubectl(&["get", "--output=jsonpath={.data.Corefile}"]).args(config))?;
    let known: Vec<&str> = corefile.lines().filter(|line| !line.trim().starts_with("disable ")).collect();
    let patch = json!({"data": {"Corefile": known.join("\n")}}).to_string();
    run(control.kubectl(&["patch", "--patch", &patch]).args(config)).map(drop)
}

/// Adds a worker to the cluster.
pub(crate) fn join(node: &Node, control: &Control, options: Options) -> Result<()> {
    fs::copy(control.folder().join("admin.conf"), node.folder().join("admin.conf"))?;
    let join = json!({
        "apiVersion": API_VERSION,
        "kind": "JoinConfiguration",
        "discovery": {"file": {"kubeConfigPath": "/run/node/admin.conf"}},
        "nodeRegistration": registration(&options.addresses(node.index())?),
    });
    kubeadm(node, "join", &[join])
}

fn cluster_configuration(control: &Control, options: Options) -> Result<Value> {
    let proxy = control.proxy()?.to_string();
    // Disable leader election, because on a busy machine a component would lose its lease and exit.
    let no_election = json!({"extraArgs": arguments(&[("leader-elect", "false")])});
    Ok(json!({
        "apiVersion": API_VERSION,
        "kind": "ClusterConfiguration",
        "kubernetesVersion": format!("v{}", Release::Current.version()),
        "imageRepository": REGISTRY,
        "encryptionAlgorithm": "ECDSA-P256",
        "networking": {"podSubnet": options.ranges(PODS), "serviceSubnet": options.ranges(SERVICES)},
        "proxy": {"disabled": options.proxy == ProxyMode::None},
        "dns": {"imageTag": format!("v{COREDNS}")},
        "etcd": {"local": {"imageTag": ETCD, "extraArgs": arguments(&[("unsafe-no-fsync", "true")])}},
        "apiServer": {
            "certSANs": [proxy],
            "extraArgs": arguments(&[
                // Make the Service `kubernetes` point to the proxy that injects faults.
                ("advertise-address", &proxy),
                ("audit-policy-file", "/run/node/audit.json"),
                ("audit-log-path", "/run/node/audit.log"),
            ]),
            "extraVolumes": [{"name": "node", "hostPath": "/run/node", "mountPath": "/run/node"}],
        },
        "controllerManager": no_election,
        "scheduler": no_election,
    }))
}

fn registration(addresses: &[IpAddr]) -> Value {
    let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    json!({
        "criSocket": "unix:///run/containerd/containerd.sock",
        "kubeletExtraArgs": arguments(&[("node-ip", &addresses.join(","))]),
    })
}

fn arguments(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(name, value)| json!({"name": name, "value": value})).collect()
}

/// Runs `kubeadm VERB` on a node with this configuration. Skips the preflight checks, which would pull images and require
/// particular host settings.
fn kubeadm(node: &Node, verb: &str, documents: &[Value]) -> Result<()> {
    let documents: Vec<String> = documents.iter().map(|document| format!("---\n{document:#}\n")).collect();
    fs::write(node.folder().join("kubeadm.yaml"), documents.concat())?;
    let words = ["kubeadm", verb, "--config=/run/node/kubeadm.yaml", "--skip-phases=preflight"];
    run(&mut node.command(&words)?).map(drop)
}

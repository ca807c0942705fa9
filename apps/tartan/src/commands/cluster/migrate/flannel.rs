//! Finds the cluster's flannel or Canal installation, and checks that its nodes can share a network with Tartan's nodes.

use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tartan_model::{Cidr, Encryption, Names, Path};
use tartan_objects::flannel;
use tartan_objects::network::{ClusterNetwork, Fabric, MtuChoice, Network};
use tartan_objects::object::{self, Object, ObjectKind};

use crate::client::kubectl::{Kubectl, NAMESPACE, items, text};
use crate::commands::cluster::uninstall::{DISABLED, runs_by_label};
use crate::output::say;

/// The prefix of flannel's annotations on Nodes.
pub(super) const ANNOTATIONS: &str = "flannel.alpha.coreos.com/";

/// The flannel or Canal installation that the cluster migrates from.
pub(super) struct Flannel {
    daemon_set: Value,
    /// flannel's `net-conf.json` and `--ip-masq` flag, converted to a Tartan network.
    network: Network,
}

impl Flannel {
    /// Finds the DaemonSet that runs flanneld, and reads its configuration.
    pub(super) fn find(cluster: &Kubectl) -> Result<Flannel> {
        let mut sets = cluster.list(&["daemonsets", "--all-namespaces"])?;
        sets.retain(|set| flanneld(set).is_some());
        // Old manifests have one DaemonSet for each architecture.
        if sets.len() > 1 {
            sets.retain(|set| {
                set.pointer("/status/desiredNumberScheduled") != Some(&json!(0)) || runs_by_label(set)
            });
        }
        ensure!(
            sets.len() < 2,
            "several DaemonSets run flannel; migrate by hand (docs/guides/moving-from-flannel.md)"
        );
        let daemon_set = sets.pop().context(
            "no DaemonSet runs flannel or Canal. For the flannel that is built into k3s, and for other networks, see \
             docs/guides/moving-from-flannel.md",
        )?;
        let namespace = text(&daemon_set, "/metadata/namespace").unwrap_or_default();
        let volumes = items(&daemon_set, "/spec/template/spec/volumes");
        for name in volumes.filter_map(|volume| text(volume, "/configMap/name")) {
            let config = cluster.get(&["configmap", name, "--namespace", namespace])?;
            if config.pointer("/data/net-conf.json").is_some() {
                return Flannel::new(daemon_set.clone(), &config)
                    .with_context(|| format!("ConfigMap {namespace}/{name}"));
            }
        }
        bail!("flannel's DaemonSet mounts no ConfigMap with the key net-conf.json")
    }

    fn new(daemon_set: Value, config: &Value) -> Result<Flannel> {
        let imported =
            flannel::import(text(config, "/data/net-conf.json").unwrap_or_default(), &"default".parse()?)?;
        let mut network: ClusterNetwork = serde_json::from_value(json!(imported.network))?;
        let container = flanneld(&daemon_set).unwrap_or(&Value::Null);
        let words: Vec<&str> =
            items(container, "/command").chain(items(container, "/args")).filter_map(Value::as_str).collect();
        let variable = items(container, "/env").find(|it| text(it, "/name") == Some("FLANNELD_IP_MASQ"));
        let in_config =
            |it: &Value| config.get("data")?.get(text(it, "/valueFrom/configMapKeyRef/key")?)?.as_str();
        let variable = variable.and_then(|it| text(it, "/value").or_else(|| in_config(it)));
        let has_flag =
            words.iter().any(|word| matches!(word.trim_start_matches('-'), "ip-masq" | "ip-masq=true"));
        network.spec.masquerade = Some(has_flag || variable == Some("true"));
        Ok(Flannel { network: network.resolve()?, daemon_set })
    }

    fn has_container(&self, name: &str) -> bool {
        items(&self.daemon_set, "/spec/template/spec/containers").any(|it| text(it, "/name") == Some(name))
    }

    fn is_canal(&self) -> bool {
        self.has_container("calico-node")
    }

    /// Returns true if the installation enforces NetworkPolicies. Canal does, and flannel's chart can add a container that
    /// does.
    fn enforces_policies(&self) -> bool {
        self.is_canal() || self.has_container("kube-network-policies")
    }

    /// Returns flannel's pod address ranges.
    pub(super) fn ranges(&self) -> Vec<Cidr> {
        self.network.ranges().collect()
    }

    /// Returns true if the Pod belongs to flannel's DaemonSet.
    pub(super) fn owns(&self, pod: &Value) -> bool {
        items(pod, "/metadata/ownerReferences")
            .any(|owner| owner.get("uid") == self.daemon_set.pointer("/metadata/uid"))
    }

    /// Returns the flags of `tartan manifest` that create a network compatible with this flannel.
    pub(super) fn manifest_flags(&self) -> String {
        let Network { vxlan, masquerade, mtu, .. } = &self.network;
        let pools: Vec<String> =
            self.network.ranges().map(|range| format!("{{cidr: \"{range}\"}}")).collect();
        format!(
            "--preset {} --set 'pools=[{}]' --set vxlan.vni={} --set vxlan.port={} --set masquerade={masquerade} --set mtu={}",
            if self.enforces_policies() { "canal" } else { "flannel" },
            pools.join(", "),
            vxlan.vni,
            vxlan.port,
            json!(mtu).to_string().trim_matches('"'),
        )
    }

    /// Describes the settings that differ between flannel and the network `tartan`, if they would break traffic between pods or
    /// disable their policies.
    pub(super) fn mismatch(&self, tartan: &Network, is_undo: bool) -> Option<String> {
        let own = &self.network;
        if own.paths != [Path::Vxlan] || own.encryption != Encryption::Off {
            return Some(format!(
                "{self} must use the backend vxlan without DirectRouting; see docs/guides/moving-from-flannel.md"
            ));
        }
        let differences = [
            (tartan.vxlan != own.vxlan, "vxlan"),
            (!own.ranges().all(|range| tartan.ranges().any(|pool| pool == range)), "pools"),
            (tartan.masquerade != own.masquerade, "masquerade"),
            (own.mtu != MtuChoice::Auto && tartan.mtu != own.mtu, "mtu"),
            (tartan.paths.first() != Some(&Path::Vxlan), "paths"),
            (tartan.fabric != Fabric::Overlay || tartan.is_segment(), "preset"),
            (tartan.encryption == Encryption::Required, "encryption"),
            (self.enforces_policies() && !tartan.policy, "policy"),
            (
                is_undo && tartan.policy && !self.enforces_policies(),
                "policy, which the node would no longer enforce",
            ),
        ];
        let keys: Vec<&str> =
            differences.into_iter().filter(|(differs, _)| *differs).map(|(_, key)| key).collect();
        let flags = self.manifest_flags();
        (!keys.is_empty()).then(|| {
            format!(
                "Tartan's network does not fit {self} in: {}; use: tartan manifest {flags}",
                keys.join(", ")
            )
        })
    }

    /// Returns the reasons why nodes that still run flannel cannot work with Tartan's DaemonSet `agents`.
    pub(super) fn node_problems(&self, agents: &Value, nodes: &[Value]) -> Vec<String> {
        let problem = |affects: &dyn Fn(&Value) -> bool, message: &str| {
            let affected = nodes
                .iter()
                .filter(|node| is_disabled(node) && is_ready(node) && is_linux(node) && affects(node));
            let names = Names::of(affected.filter_map(|node| text(node, "/metadata/name")));
            (names.count() > 0).then(|| format!("{message}: {names}"))
        };
        let published = |node: &Value, name: &str| {
            node.pointer("/metadata/annotations")?.get(format!("{ANNOTATIONS}{name}")).cloned()
        };
        let unknown = problem(
            &|node| published(node, "backend-type").is_none_or(|backend| backend != "vxlan"),
            &format!("Tartan cannot reach nodes without the annotation {ANNOTATIONS}backend-type=vxlan"),
        );
        let mut variables =
            items(agents, "/spec/template/spec/containers").flat_map(|container| items(container, "/env"));
        let has_interface = variables.any(|variable| text(variable, "/name") == Some("TARTAN_INTERFACE"));
        let is_internal = |node: &Value, address: &Value| {
            items(node, "/status/addresses")
                .any(|it| text(it, "/type") == Some("InternalIP") && it.get("address") == Some(address))
        };
        let other_uplink = problem(
            &|node| {
                !has_interface
                    && published(node, "public-ip").is_some_and(|address| !is_internal(node, &address))
            },
            "install Tartan with --set interface=NAME, because flannel does not use the InternalIP of these nodes",
        );
        [unknown, other_uplink, self.runs_beside_agents(nodes)].into_iter().flatten().collect()
    }

    fn runs_beside_agents(&self, nodes: &[Value]) -> Option<String> {
        let enabled =
            nodes.iter().filter(|node| !self.is_restricted() && is_linux(node) && !is_disabled(node));
        let names = Names::of(enabled.filter_map(|node| text(node, "/metadata/name")));
        (names.count() > 0).then(|| {
            format!("both networks run on {names}. If these nodes have already moved, restore the nodeSelector {DISABLED} of {self}, and \
                 migrate them again. Otherwise run `kubectl tartan uninstall --node NODE` for each")
        })
    }

    /// Returns true if the DaemonSet runs only where Tartan is disabled.
    pub(super) fn is_restricted(&self) -> bool {
        runs_by_label(&self.daemon_set)
    }

    /// Restricts the DaemonSet to the nodes where Tartan is disabled, and waits for its new pods.
    pub(super) fn restrict(&self, cluster: &Kubectl, nodes: &[Value]) -> Result<()> {
        if self.is_restricted() {
            return Ok(());
        }
        if let Some(problem) = self.runs_beside_agents(nodes) {
            bail!(problem);
        }
        let (namespace, name) = self.name();
        say(format_args!("restricting {self} to nodes with the label {DISABLED}"));
        let patch =
            json!({"spec": {"template": {"spec": {"nodeSelector": {"tartan.dev/agent": "disabled"}}}}})
                .to_string();
        cluster.run(&["patch", "daemonset", name, "--namespace", namespace, "--patch", &patch], &[])?;
        let down = nodes.iter().filter(|node| is_linux(node) && !is_ready(node));
        let down = Names::of(down.filter_map(|node| text(node, "/metadata/name")));
        if down.count() > 0 {
            say(format_args!(
                "not waiting for the new pods of {self}, because some nodes are not ready: {down}"
            ));
        } else if text(&self.daemon_set, "/spec/updateStrategy/type") != Some("OnDelete") {
            cluster.run(
                &["rollout", "status", "daemonset", name, "--namespace", namespace, "--timeout=30m"],
                &[],
            )?;
        }
        Ok(())
    }

    fn name(&self) -> (&str, &str) {
        let part = |pointer| text(&self.daemon_set, pointer).unwrap_or_default();
        (part("/metadata/namespace"), part("/metadata/name"))
    }
}

impl fmt::Display for Flannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_canal() { "Canal" } else { "flannel" })
    }
}

/// Returns the container that runs flanneld on Linux.
fn flanneld(daemon_set: &Value) -> Option<&Value> {
    let pod = daemon_set.pointer("/spec/template/spec")?;
    let is_flanneld = |container: &&Value| {
        text(container, "/name") == Some("kube-flannel")
            || items(container, "/command").filter_map(Value::as_str).any(|word| word.ends_with("/flanneld"))
    };
    items(pod, "/containers")
        .find(is_flanneld)
        .filter(|_| text(pod, "/nodeSelector/kubernetes.io~1os") != Some("windows"))
}

/// Returns true if the Node's label keeps Tartan's agent off.
pub(super) fn is_disabled(node: &Value) -> bool {
    text(node, "/metadata/labels/tartan.dev~1agent") == Some("disabled")
}

/// Returns true if a Node or Pod has the condition `Ready`.
pub(super) fn is_ready(object: &Value) -> bool {
    has_condition(object, "Ready")
}

pub(super) fn has_condition(object: &Value, name: &str) -> bool {
    items(object, "/status/conditions")
        .any(|it| text(it, "/type") == Some(name) && text(it, "/status") == Some("True"))
}

pub(super) fn is_linux(node: &Value) -> bool {
    text(node, "/metadata/labels/kubernetes.io~1os").is_none_or(|system| system == "linux")
}

/// Returns Tartan's network. Until the installer or an agent has created it, only the manifest describes it.
pub(super) fn tartan_network(cluster: &Kubectl) -> Result<Network> {
    let stored = cluster
        .list(&["clusternetworks"])?
        .into_iter()
        .find(|it| text(it, "/metadata/name") == Some("default"));
    let object = match stored {
        Some(stored) => tartan_objects::apiserver::read(ObjectKind::ClusterNetwork, stored).ok(),
        None => {
            let config = cluster.get(&["configmap", "tartan", "--namespace", NAMESPACE])?;
            object::parse("network.yaml", text(&config, "/data/network.yaml").unwrap_or_default())?.pop()
        }
    };
    let Some(Object::ClusterNetwork(network)) = object else {
        bail!("the ClusterNetwork default is invalid")
    };
    Ok(network.resolve()?)
}

/// Returns the reasons why agents would not serve the network. They would report that only after flannel has left the node.
pub(super) fn refusals(cluster: &Kubectl, network: &Network) -> Result<Vec<String>> {
    // Servers before Kubernetes 1.33 lack the kind, and agents then do not check it either.
    let services = match cluster.list(&["servicecidrs"]) {
        Err(failure) if failure.message.contains("doesn't have a resource type") => Vec::new(),
        listed => listed?,
    };
    let services = services
        .iter()
        .flat_map(|it| items(it, "/spec/cidrs"))
        .filter_map(|it| it.as_str()?.parse::<Cidr>().ok());
    let overlaps = services.filter(|services| network.ranges().any(|pool| pool.overlaps(services)));
    let overlaps = overlaps.map(|services| {
        format!("the pods' range overlaps the Services' range {services}, which Tartan does not allow")
    });
    let stored = cluster.list(&["clusternetworks"])?;
    let conditions = stored.iter().flat_map(|network| items(network, "/status/conditions"));
    let refused =
        conditions.filter(|it| text(it, "/type") == Some("Accepted") && text(it, "/status") == Some("False"));
    let refused = refused
        .map(|it| format!("a ClusterNetwork is not accepted: {}", text(it, "/message").unwrap_or_default()));
    Ok(overlaps.chain(refused).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(containers: Value, backend: Value, tartan: Value) -> String {
        let pod = json!({"containers": containers, "nodeSelector": {"tartan.dev/agent": "disabled"}});
        let conf = json!({"Network": "10.244.0.0/16", "Backend": backend}).to_string();
        let flannel = Flannel::new(
            json!({"spec": {"template": {"spec": pod}}}),
            &json!({"data": {"net-conf.json": conf}}),
        );
        let tartan = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": tartan});
        let tartan = serde_json::from_value::<ClusterNetwork>(tartan).unwrap().resolve().unwrap();
        flannel.unwrap().mismatch(&tartan, false).unwrap_or_default()
    }

    #[test]
    fn settings_that_would_cut_pods_off_or_drop_policies_are_named() {
        let flanneld = json!({"name": "kube-flannel", "args": ["--ip-masq"]});
        let (flannel, canal, vxlan) =
            (json!([flanneld]), json!([{"name": "calico-node"}, flanneld]), json!({"Type": "vxlan"}));
        assert_eq!(problems(flannel.clone(), vxlan.clone(), json!({})), "");
        assert_eq!(problems(canal.clone(), vxlan.clone(), json!({"preset": "canal"})), "");
        assert!(
            problems(canal, vxlan.clone(), json!({}))
                .contains("in: policy; use: tartan manifest --preset canal")
        );
        let with_sidecar = json!([flanneld, {"name": "kube-network-policies"}]);
        assert!(problems(with_sidecar, vxlan.clone(), json!({})).contains("in: policy;"));
        let other = json!({"pools": [{"cidr": "10.8.0.0/16"}], "encryption": "required"});
        assert!(
            problems(flannel.clone(), json!({"Type": "vxlan", "Port": 4789}), other)
                .contains("in: vxlan, pools, encryption;")
        );
        assert!(problems(json!([{"name": "kube-flannel"}]), vxlan, json!({})).contains("in: masquerade;"));
        assert!(problems(flannel, json!({"Type": "host-gw"}), json!({})).contains("backend vxlan"));
    }
}

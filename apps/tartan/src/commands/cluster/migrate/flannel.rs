//! flannel or Canal as the previous network.

use std::fmt;
use std::net::IpAddr;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tartan_model::{Cidr, Encryption, Family, Names, Path};
use tartan_objects::apiserver::migration::FLANNEL_PREFIX;
use tartan_objects::flannel;
use tartan_objects::network::{ClusterNetwork, Fabric, MtuChoice, Network};

use super::daemon_set::DaemonSet;
use super::objects::{annotation, full_name, name};
use super::previous::{Findings, Previous, differing};
use crate::client::kubectl::{Kubectl, items, text};

/// An installation of flannel or Canal.
pub(super) struct Flannel {
    daemon_set: DaemonSet,
    /// The name of the ConfigMap with `net-conf.json`.
    config_map: String,
    /// flannel's `net-conf.json` and `--ip-masq` flag, converted to a Tartan network.
    network: Network,
    /// True if the cluster has network policies.
    has_policies: bool,
}

/// Returns true if a container runs flanneld.
pub(super) fn is_daemon(container: &Value) -> bool {
    text(container, "/name") == Some("kube-flannel")
        || items(container, "/command").filter_map(Value::as_str).any(|word| word.ends_with("/flanneld"))
}

impl Flannel {
    pub(super) fn new(daemon_set: DaemonSet, has_policies: bool) -> Result<Flannel> {
        let volumes = items(&daemon_set.object, "/spec/template/spec/volumes");
        let mut mounted =
            volumes.filter_map(|volume| daemon_set.config_map(text(volume, "/configMap/name")?));
        let (config, net_conf) = mounted
            .find_map(|config| Some((config, text(config, "/data/net-conf.json")?)))
            .context("flannel's DaemonSet mounts no ConfigMap with the key net-conf.json")?;
        drop(mounted);
        let imported = flannel::import(net_conf, &"default".parse()?)
            .with_context(|| format!("ConfigMap {}", full_name(config)))?;
        let mut network: ClusterNetwork = serde_json::from_value(json!(imported.network))?;
        let container =
            daemon_set.containers().find(|container| is_daemon(container)).unwrap_or(&Value::Null);
        let has_flag = items(container, "/command")
            .chain(items(container, "/args"))
            .filter_map(Value::as_str)
            .any(|word| matches!(word.trim_start_matches('-'), "ip-masq" | "ip-masq=true"));
        network.spec.masquerade = Some(has_flag || daemon_set.variable("FLANNELD_IP_MASQ") == Some("true"));
        Ok(Flannel { network: network.resolve()?, config_map: name(config).into(), has_policies, daemon_set })
    }

    fn is_canal(&self) -> bool {
        self.daemon_set.has_container("calico-node")
    }

    /// Returns true if the installation enforces NetworkPolicies. Canal does, and flannel's chart can add a container that
    /// does.
    fn enforces_policies(&self) -> bool {
        self.is_canal() || self.daemon_set.has_container("kube-network-policies")
    }

    /// Returns true if policies exist that have had no effect so far. The migration must not enforce them.
    fn has_dormant_policies(&self) -> bool {
        self.has_policies && !self.enforces_policies()
    }
}

impl Previous for Flannel {
    fn daemon_set(&self) -> &DaemonSet {
        &self.daemon_set
    }

    fn ranges(&self) -> Vec<Cidr> {
        self.network.ranges().collect()
    }

    fn tunnel_name(&self, family: Family) -> Option<String> {
        let prefix = if family == Family::Ipv4 { "flannel" } else { "flannel-v6" };
        self.network.has_family(family).then(|| format!("{prefix}.{}", self.network.vxlan.vni))
    }

    fn underlay_address(&self, node: &Value) -> Option<IpAddr> {
        let published = |key: &str| annotation(node, &format!("{FLANNEL_PREFIX}{key}"));
        if published("backend-type") != Some("vxlan") {
            return None;
        }
        ["public-ip", "public-ipv6"].into_iter().find_map(|key| published(key)?.parse().ok())
    }

    /// With both networks, the first address of a node's range belongs to its tunnel device.
    fn tunnel_addresses(&self, node: &Value) -> Vec<IpAddr> {
        let ranges = items(node, "/spec/podCIDRs").filter_map(|range| range.as_str()?.parse::<Cidr>().ok());
        ranges
            .filter(|range| self.network.ranges().any(|pool| pool.covers(range)))
            .map(|range| range.first())
            .collect()
    }

    fn manifest_flags(&self) -> String {
        let Network { vxlan, masquerade, mtu, .. } = &self.network;
        let pools: Vec<String> =
            self.network.ranges().map(|range| format!("{{cidr: \"{range}\"}}")).collect();
        format!(
            "--preset {} --set 'pools=[{}]' --set vxlan.vni={} --set vxlan.port={} --set masquerade={masquerade} --set mtu={}{}",
            if self.enforces_policies() { "canal" } else { "flannel" },
            pools.join(", "),
            vxlan.vni,
            vxlan.port,
            json!(mtu).to_string().trim_matches('"'),
            if self.has_dormant_policies() { " --set policy=false" } else { "" },
        )
    }

    fn differences(&self, tartan: &Network, is_undo: bool) -> Vec<&'static str> {
        let own = &self.network;
        differing([
            (tartan.vxlan != own.vxlan, "vxlan"),
            (!own.ranges().all(|range| tartan.ranges().any(|pool| pool == range)), "pools"),
            (tartan.masquerade != own.masquerade, "masquerade"),
            (own.mtu != MtuChoice::Auto && tartan.mtu != own.mtu, "mtu"),
            (tartan.paths.first() != Some(&Path::Vxlan), "paths"),
            (tartan.fabric != Fabric::Overlay || tartan.is_segment(), "preset"),
            (tartan.encryption == Encryption::Required, "encryption"),
            (self.enforces_policies() && !tartan.enforces_policies(), "policy"),
            (
                !is_undo && tartan.policy_on_demand && self.has_dormant_policies(),
                "policy, because the stored policies would take effect",
            ),
            (
                is_undo && tartan.enforces_policies() && self.has_dormant_policies(),
                "policy, which the node would no longer enforce",
            ),
            (tartan.ignore_pod_cidrs, "ignorePodCIDRs"),
        ])
    }

    fn check(&self, cluster: &Kubectl, findings: &mut Findings) -> Result<()> {
        if self.network.paths != [Path::Vxlan] || self.network.encryption != Encryption::Off {
            findings.problems.push(format!("{self} must use the backend vxlan without DirectRouting; see docs/guides/moving-from-flannel.md"));
        }
        let is_overwritten = |node: &&Value| {
            let keys = ["public-ip-overwrite", "public-ipv6-overwrite"];
            keys.iter().any(|key| annotation(node, &format!("{FLANNEL_PREFIX}{key}")).is_some())
        };
        let overwritten = Names::of(cluster.list(&["nodes"])?.iter().filter(is_overwritten).map(name));
        if overwritten.count() > 0 {
            findings.warnings.push(format!(
                "Tartan ignores flannel's public-ip-overwrite, so all nodes must reach these without NAT: {overwritten}"
            ));
        }
        Ok(())
    }

    fn component_names(&self) -> Vec<&str> {
        let mut names = vec![self.config_map.as_str(), "flannel"];
        if self.is_canal() {
            names.extend(["canal", "canal-flannel", "canal-calico"]);
            names.extend(super::calico::COMPONENTS);
        }
        names
    }
}

impl fmt::Display for Flannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_canal() { "Canal" } else { "flannel" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differences(containers: &Value, port: u16, has_policies: bool, tartan: Value) -> Vec<&'static str> {
        let pod = json!({"containers": containers, "volumes": [{"configMap": {"name": "c"}}]});
        let conf =
            json!({"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan", "Port": port}}).to_string();
        let config_maps = vec![json!({"metadata": {"name": "c"}, "data": {"net-conf.json": conf}})];
        let flannel = Flannel::new(
            DaemonSet { object: json!({"spec": {"template": {"spec": pod}}}), config_maps },
            has_policies,
        );
        let tartan = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": tartan});
        let tartan = serde_json::from_value::<ClusterNetwork>(tartan).unwrap().resolve().unwrap();
        flannel.unwrap().differences(&tartan, false)
    }

    #[test]
    fn settings_that_would_cut_pods_off_or_drop_policies_are_named() {
        let flanneld = json!({"name": "kube-flannel", "args": ["--ip-masq"]});
        let flannel = json!([flanneld]);
        let canal = json!([{"name": "calico-node"}, flanneld]);
        assert_eq!(differences(&flannel, 0, false, json!({})), [""; 0]);
        assert_eq!(differences(&canal, 0, false, json!({"preset": "canal"})), [""; 0]);
        assert_eq!(differences(&canal, 0, false, json!({"policy": false})), ["policy"]);
        assert_eq!(
            differences(
                &json!([flanneld, {"name": "kube-network-policies"}]),
                0,
                false,
                json!({"policy": false})
            ),
            ["policy"]
        );
        assert!(differences(&flannel, 0, true, json!({})).concat().starts_with("policy, because"));
        assert_eq!(differences(&flannel, 0, true, json!({"policy": false})), [""; 0]);
        let other = json!({"pools": [{"cidr": "10.8.0.0/16"}], "encryption": "required"});
        assert_eq!(differences(&flannel, 4789, false, other), ["vxlan", "pools", "encryption"]);
        assert_eq!(differences(&json!([{"name": "kube-flannel"}]), 0, false, json!({})), ["masquerade"]);
    }
}

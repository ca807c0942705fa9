//! Calico as the previous network.

mod blocks;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tartan_model::{Attachment, Cidr, Encryption, Family, Path, Pool, PoolAccess};
use tartan_objects::apiserver::migration::{CALICO_SPEAKS_BGP, CalicoAnnotations, PHASE_LABEL};
use tartan_objects::apiserver::{IpamBlock, read};
use tartan_objects::calico::{IpPool, TunnelMode};
use tartan_objects::network::{Fabric, Network};
use tartan_objects::object::{Object, ObjectKind};

use super::daemon_set::DaemonSet;
use super::objects::{annotation, name, namespace};
use super::previous::{Findings, Previous, differing};
use crate::client::kubectl::{Kubectl, items, text};

const GUIDE: &str = "docs/guides/moving-from-calico.md#other-setups";
/// The name of the operator's Deployment and RBAC objects.
pub(super) const OPERATOR: &str = "tigera-operator";
/// The names of the components in Calico's manifests.
pub(super) const COMPONENTS: [&str; 5] =
    ["calico-node", "calico-config", "calico-cni-plugin", "calico-kube-controllers", "calico-typha"];
/// The operator's further components that need `calico-node`. Its API server does not, and users may apply policies through it.
const OPERATOR_COMPONENTS: [&str; 6] = [
    "cni-config",
    "csi-node-driver",
    "csi.tigera.io",
    "calico-kube-controllers-metrics",
    "goldmane",
    "whisker",
];

/// An installation of Calico.
pub(super) struct Calico {
    daemon_set: DaemonSet,
    pools: Vec<IpPool>,
    /// The FelixConfigurations.
    felix: Vec<Value>,
    /// The blocks that nodes had when the command started.
    blocks: Vec<Cidr>,
}

pub(super) fn is_daemon(container: &Value) -> bool {
    text(container, "/name") == Some("calico-node")
}

/// Lists the objects of a kind as Calico stores them.
pub(super) fn stored(cluster: &Kubectl, plural: &str) -> Result<Vec<Value>> {
    Ok(cluster.list_all(&format!("{plural}.crd.projectcalico.org"))?)
}

fn is_on(mode: Option<TunnelMode>) -> bool {
    mode.is_some_and(|mode| mode != TunnelMode::Never)
}

impl Calico {
    pub(super) fn read(cluster: &Kubectl, daemon_set: DaemonSet) -> Result<Calico> {
        let blocks = blocks::list(cluster)?
            .iter()
            .filter(|block| block.node().is_some())
            .map(IpamBlock::cidr)
            .collect();
        Ok(Calico::new(
            daemon_set,
            stored(cluster, "ippools")?,
            stored(cluster, "felixconfigurations")?,
            blocks,
        ))
    }

    fn new(daemon_set: DaemonSet, stored_pools: Vec<Value>, felix: Vec<Value>, blocks: Vec<Cidr>) -> Calico {
        let mut pools = Vec::new();
        for pool in stored_pools {
            // The check of all objects reports an invalid pool.
            if let Ok(Object::IpPool(pool)) = read(ObjectKind::IpPool, pool) {
                pools.push(pool);
            }
        }
        Calico { daemon_set, pools, felix, blocks }
    }

    /// Returns the ranges of an IPPool that pods can have. A disabled pool may also cover the nodes, to exempt them from NAT.
    fn ranges_of(&self, pool: &IpPool) -> Vec<Cidr> {
        if !pool.spec.is_for_pods() {
            return Vec::new();
        }
        let Some(range) = pool.spec.cidr else { return Vec::new() };
        if !pool.spec.disabled {
            return vec![range];
        }
        let is_open = |block: &Cidr| self.open_pools().any(|open| open.cidr().covers(block));
        Cidr::aggregate(self.blocks.iter().copied().filter(|block| range.covers(block) && !is_open(block)))
    }

    fn used_pools(&self) -> impl Iterator<Item = &IpPool> {
        self.pools.iter().filter(|pool| !self.ranges_of(pool).is_empty())
    }

    /// Returns the pools from which nodes get new blocks.
    fn open_pools(&self) -> impl Iterator<Item = Pool> {
        self.pools
            .iter()
            .filter(|pool| pool.spec.is_for_pods() && !pool.spec.disabled)
            .filter_map(|pool| pool.spec.pool())
    }

    fn has_vxlan(&self) -> bool {
        self.used_pools().any(|pool| is_on(pool.spec.vxlan_mode))
    }

    fn backend(&self) -> &str {
        self.daemon_set.variable("CALICO_NETWORKING_BACKEND").unwrap_or("bird")
    }

    /// Returns the values that a setting of Felix has on any node, in lower case. The environment overrides the objects.
    fn felix_values(&self, key: &str) -> Vec<String> {
        if let Some(value) = self.daemon_set.variable(&format!("FELIX_{key}")) {
            return vec![value.to_lowercase()];
        }
        let values = self.felix.iter().filter_map(|object| object.get("spec")?.get(key));
        values.map(|value| value.to_string().trim_matches('"').to_lowercase()).collect()
    }

    fn is_enabled(&self, key: &str) -> bool {
        self.felix_values(key).iter().any(|value| ["true", "1", "yes", "y", "t"].contains(&value.as_str()))
    }

    fn number(&self, key: &str) -> Option<u32> {
        self.felix_values(key).iter().filter_map(|value| value.parse().ok()).find(|number| *number > 0)
    }

    fn vni(&self) -> u32 {
        self.number("vxlanVNI").unwrap_or(4096)
    }

    fn port(&self) -> u32 {
        self.number("vxlanPort").unwrap_or(4789)
    }

    fn has_operator(&self) -> bool {
        items(&self.daemon_set.object, "/metadata/ownerReferences")
            .any(|owner| text(owner, "/kind") == Some("Installation"))
    }

    /// Returns a message for each setting that Tartan cannot work beside, with the way to a supported one.
    fn refusals(&self) -> Vec<String> {
        if self.daemon_set.variable("DATASTORE_TYPE") != Some("kubernetes") {
            return vec![format!(
                "Calico stores its data in etcd; first move it to Kubernetes with `calicoctl datastore migrate` ({GUIDE})"
            )];
        }
        let has_own_ipam = self
            .daemon_set
            .variable("CNI_NETWORK_CONFIG")
            .is_none_or(|config| config.contains("calico-ipam"));
        if self.backend() == "none"
            || !has_own_ipam
            || self.daemon_set.variable("USE_POD_CIDR") == Some("true")
        {
            return vec![format!(
                "another plugin assigns or routes the addresses of Calico's pods; migrate by hand ({GUIDE})"
            )];
        }
        let mut refusals = Vec::new();
        if self.open_pools().next().is_none() {
            refusals.push(format!(
                "crd.projectcalico.org has no enabled IPPool for pods; migrate by hand ({GUIDE})"
            ));
        }
        for pool in self.used_pools() {
            let name = &pool.metadata.name;
            let patch = |mode| {
                let patch = json!({"spec": {"ipipMode": "Never", "vxlanMode": mode}});
                format!("kubectl patch ippools.crd.projectcalico.org {name} --type=merge --patch '{patch}'")
            };
            let overlaps = |other: &&IpPool| {
                other.metadata.name < *name
                    && self
                        .ranges_of(other)
                        .iter()
                        .any(|it| self.ranges_of(pool).iter().any(|own| own.overlaps(it)))
            };
            if let Some(other) = self.used_pools().find(overlaps) {
                refusals.push(format!(
                    "the IPPools {} and {name} overlap; disable one of them",
                    other.metadata.name
                ));
            }
            if is_on(pool.spec.ipip_mode) {
                refusals.push(format!(
                    "IPPool {name} uses IP in IP; open UDP port {} between the nodes, and switch it to VXLAN ({GUIDE}): {}",
                    self.port(),
                    patch(pool.spec.ipip_mode)
                ));
            } else if pool.spec.tunnel_mode().is_none() && self.has_vxlan() {
                refusals.push(format!(
                    "Tartan would use VXLAN for IPPool {name}, but Calico does not: {}",
                    patch(Some(TunnelMode::Never))
                ));
            }
        }
        if self.is_enabled("bpfEnabled") {
            refusals.push(format!("Calico uses its eBPF data plane; start kube-proxy, and then set Felix's bpfEnabled to false ({GUIDE})"));
        }
        for key in ["wireguardEnabled", "wireguardEnabledV6"].into_iter().filter(|key| self.is_enabled(key)) {
            refusals.push(format!(
                "Calico encrypts with WireGuard, but traffic between the two networks cannot be encrypted; if that is acceptable, \
                 set Felix's {key} to false ({GUIDE})"
            ));
        }
        refusals
    }
}

impl Previous for Calico {
    fn daemon_set(&self) -> &DaemonSet {
        &self.daemon_set
    }

    fn ranges(&self) -> Vec<Cidr> {
        self.pools.iter().flat_map(|pool| self.ranges_of(pool)).collect()
    }

    fn bird_ranges(&self) -> Option<Vec<Cidr>> {
        if self.backend() == "vxlan" {
            return None;
        }
        let routed = self.pools.iter().filter(|pool| !is_on(pool.spec.vxlan_mode));
        Some(routed.flat_map(|pool| self.ranges_of(pool)).collect())
    }

    fn tunnel_name(&self, family: Family) -> Option<String> {
        let name = if family == Family::Ipv4 { "vxlan.calico" } else { "vxlan-v6.calico" };
        let mut ranges =
            self.used_pools().filter(|pool| is_on(pool.spec.vxlan_mode)).filter_map(|pool| pool.spec.cidr);
        ranges.any(|range| range.family() == family).then(|| name.into())
    }

    fn underlay_address(&self, node: &Value) -> Option<IpAddr> {
        let address =
            |family| annotation(node, CalicoAnnotations::of(family).address)?.split('/').next()?.parse().ok();
        Family::ALL.into_iter().find_map(address)
    }

    fn tunnel_addresses(&self, node: &Value) -> Vec<IpAddr> {
        let address = |family| annotation(node, CalicoAnnotations::of(family).tunnel)?.parse().ok();
        Family::ALL.into_iter().filter_map(address).collect()
    }

    fn manifest_flags(&self) -> String {
        let pools: Vec<String> =
            self.open_pools().map(|pool| format!("{{cidr: \"{}\"}}", pool.cidr())).collect();
        let mut flags =
            format!("--preset calico --set ignorePodCIDRs=true --set 'pools=[{}]'", pools.join(", "));
        if self.has_vxlan() {
            flags += &format!(
                " --set 'paths=[vxlan]' --set vxlan.vni={} --set vxlan.port={}",
                self.vni(),
                self.port()
            );
        }
        // The manifests and the operator pass the pods' MTU in this setting, whatever the encapsulation is.
        if let Some(mtu) = self.number("vxlanMTU") {
            flags += &format!(" --set mtu={mtu}");
        }
        flags
    }

    fn differences(&self, tartan: &Network, _: bool) -> Vec<&'static str> {
        let has_same_tunnel =
            json!([tartan.vxlan.vni, tartan.vxlan.port]) == json!([self.vni(), self.port()]);
        differing([
            (tartan.fabric != Fabric::Bgp || tartan.attachment != Attachment::Routed, "preset"),
            (!tartan.ignore_pod_cidrs, "ignorePodCIDRs"),
            (self.has_vxlan() != tartan.paths.contains(&Path::Vxlan), "paths"),
            (self.has_vxlan() && !has_same_tunnel, "vxlan"),
            (self.number("vxlanMTU").is_some_and(|mtu| json!(tartan.mtu) != mtu), "mtu"),
            (tartan.encryption != Encryption::Off, "encryption"),
            (!tartan.enforces_policies(), "policy"),
        ])
    }

    fn check(&self, cluster: &Kubectl, findings: &mut Findings) -> Result<()> {
        findings.problems.extend(self.refusals());
        let deployments = if self.has_operator() { cluster.list_all("deployments")? } else { Vec::new() };
        for operator in deployments.iter().filter(|deployment| name(deployment) == OPERATOR) {
            if ["/spec/replicas", "/status/replicas"]
                .iter()
                .any(|count| operator.pointer(count).is_some_and(|count| count != 0))
            {
                findings.problems.push(format!(
                    "Calico's operator would start calico-node on moved nodes; stop it: kubectl --namespace {} scale deployment \
                     {OPERATOR} --replicas=0",
                    namespace(operator)
                ));
            }
        }
        if self.bird_ranges().is_none() {
            findings.warnings.push("unlike Calico here, Tartan's nodes speak BGP; allow TCP port 179 and UDP port 3784 between them".into());
        }
        let mut configurations = stored(cluster, "bgpconfigurations")?.into_iter();
        let has_no_mesh =
            configurations.any(|it| it.pointer("/spec/nodeToNodeMeshEnabled") == Some(&Value::Bool(false)));
        let needs_bgp = self.used_pools().any(|pool| pool.spec.vxlan_mode != Some(TunnelMode::Always));
        if has_no_mesh && needs_bgp && stored(cluster, "bgppeers")?.is_empty() {
            findings.problems.push("Tartan's nodes learn direct routes by BGP; set nodeToNodeMeshEnabled to true in the BGPConfiguration".into());
        }
        if !self
            .felix_values("defaultEndpointToHostAction")
            .iter()
            .any(|action| action == "accept" || action == "return")
        {
            findings.warnings.push("Felix blocks connections from pods to their own node; with Tartan, only an egress policy does".into());
        }
        if self.pools.iter().any(|pool| pool.spec.load_balancer_range().is_some()) {
            findings.warnings.push("both networks assign LoadBalancer addresses; create no such Service until the migration is finished".into());
        }
        Ok(())
    }

    fn check_room(&self, cluster: &Kubectl, node: &Value) -> Result<()> {
        let is_manual =
            |config: &Value| config.pointer("/spec/autoAllocateBlocks") == Some(&Value::Bool(false));
        ensure!(
            !stored(cluster, "ipamconfigs")?.iter().any(is_manual),
            "a moving node needs a new block; set autoAllocateBlocks in the IPAMConfig"
        );
        let labels: BTreeMap<String, String> =
            serde_json::from_value(node.pointer("/metadata/labels").cloned().unwrap_or_default())
                .unwrap_or_default();
        let is_eligible = |pool: &&IpPool| {
            let is_selected = pool
                .spec
                .node_selector
                .as_ref()
                .is_none_or(|it| it.matches(&labels) && !it.as_str().contains(PHASE_LABEL));
            pool.spec.is_for_pods() && pool.spec.access(is_selected) == PoolAccess::All
        };
        let pools: Vec<Pool> =
            self.pools.iter().filter(is_eligible).filter_map(|pool| pool.spec.pool()).collect();
        let blocks = blocks::list(cluster)?;
        let has_room = |pool: &Pool| {
            let used = blocks
                .iter()
                .filter(|block| pool.cidr().covers(&block.cidr()))
                .map(|block| block.cidr().size());
            used.sum::<u128>() < pool.cidr().size()
        };
        for family in self.ranges().iter().map(Cidr::family) {
            ensure!(
                pools.iter().any(|pool| pool.family() == family && has_room(pool)),
                "a moving node needs a free {family} block; add an IPPool for all pods that selects the node, but not by {PHASE_LABEL}"
            );
        }
        Ok(())
    }

    fn prepare(&self, cluster: &Kubectl) -> Result<()> {
        blocks::allow_mirrors(cluster)?;
        let runs_bird = self.bird_ranges().is_some();
        cluster.run(
            &["annotate", "nodes", "--all", "--overwrite", &format!("{CALICO_SPEAKS_BGP}={runs_bird}")],
            &[],
        )?;
        Ok(())
    }

    fn check_records(&self, cluster: &Kubectl) -> Result<()> {
        blocks::check_mirrors(cluster, &self.ranges())
    }

    fn release_addresses(&self, cluster: &Kubectl, node: &str) -> Result<()> {
        blocks::release(cluster, node)
    }

    fn component_names(&self) -> Vec<&str> {
        let mut names = COMPONENTS.to_vec();
        if self.has_operator() {
            names.extend(OPERATOR_COMPONENTS);
        }
        names
    }
}

impl fmt::Display for Calico {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Calico")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calico(variables: &[(&str, &str)], pools: &[Value], felix: &Value) -> Calico {
        let variables = variables.iter().chain(&[("DATASTORE_TYPE", "kubernetes")]);
        let variables: Vec<Value> =
            variables.map(|(name, value)| json!({"name": name, "value": value})).collect();
        let object = json!({"spec": {"template": {"spec": {"containers": [{"env": variables}]}}}});
        let pools = pools.iter().map(|spec| json!({"metadata": {"name": "pods"}, "spec": spec})).collect();
        let blocks = ["10.8.0.0/26", "10.9.0.0/26"].map(|block| block.parse().unwrap()).into();
        Calico::new(
            DaemonSet { object, config_maps: Vec::new() },
            pools,
            vec![json!({"spec": felix})],
            blocks,
        )
    }

    #[test]
    fn unsupported_setups_are_refused_with_the_way_to_a_supported_one() {
        let refusal = |variables: &[(&str, &str)], ipip: &str, felix: Value| {
            calico(variables, &[json!({"cidr": "10.8.0.0/16", "ipipMode": ipip})], &felix).refusals().concat()
        };
        assert_eq!(refusal(&[], "Never", json!({"bpfEnabled": false})), "");
        assert!(refusal(&[], "CrossSubnet", json!({})).contains(r#""vxlanMode":"CrossSubnet""#));
        assert!(refusal(&[], "Never", json!({"bpfEnabled": true})).contains("eBPF"));
        assert!(refusal(&[("FELIX_BPFENABLED", "True")], "Never", json!({})).contains("eBPF"));
        assert!(refusal(&[], "Never", json!({"wireguardEnabledV6": true})).contains("wireguardEnabledV6"));
        assert!(refusal(&[("DATASTORE_TYPE", "etcdv3")], "Never", json!({})).contains("datastore migrate"));
        assert!(
            refusal(&[("CNI_NETWORK_CONFIG", "host-local")], "Never", json!({})).contains("another plugin")
        );
    }

    /// The move deletes the routes within these ranges.
    #[test]
    fn a_disabled_pool_counts_only_with_its_blocks() {
        let pools = [
            json!({"cidr": "10.8.0.0/16", "vxlanMode": "Always"}),
            json!({"cidr": "10.0.0.0/8", "disabled": true}),
        ];
        let calico = calico(&[], &pools, &json!({"vxlanPort": 8472}));
        assert_eq!(json!(calico.ranges()), json!(["10.8.0.0/16", "10.9.0.0/26"]));
        assert!(calico.manifest_flags().ends_with("vxlan.vni=4096 --set vxlan.port=8472"));
    }
}

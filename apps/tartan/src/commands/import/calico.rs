//! Converts an export of a Calico cluster to a ClusterNetwork, and reports what becomes of each setting.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tartan_objects::calico::{self, Treatment, TunnelMode};
use tartan_objects::flannel;
use tartan_objects::network::{API_VERSION, ClusterNetwork, Network};
use tartan_objects::object::{self, Object, ObjectError, ObjectKind, PolicyObjectKind};

use super::pools::{self, Pools};
use super::report::{Report, Verdict, changed, entries, kept, without_effect};
use super::{felix, installation};
use crate::client::kubectl::{items, text};
use crate::commands::setup::firewall::Ports;
use crate::input::kinds;
use crate::input::manifest::Surveyed;

/// Calico's VXLAN port, which the cluster's firewalls are most likely to allow.
const VXLAN_PORT: u32 = 4789;
const VXLAN_VNI: u32 = 4096;
/// Keys of Calico's objects that Tartan accepts without a warning, and does not use.
const UNUSED: [&str; 7] = [
    "bindMode",
    "ignoredInterfaces",
    "programClusterRoutes",
    "ipv4NormalRoutePriority",
    "ipv6NormalRoutePriority",
    "sourceAddress",
    "kubeVirtVMAddressPersistence",
];
const IPIP: &str = "VXLAN replaces IP-in-IP, and needs 30 more bytes per packet";

/// Converts a Calico export to a ClusterNetwork, and returns it with a report on each setting.
///
/// # Errors
/// Fails if the export contains no Calico objects, or if its settings do not form a valid network.
pub(super) fn convert(export: &[Surveyed]) -> Result<(ClusterNetwork, Report), String> {
    let is_of_calico = |object: &Surveyed| {
        let group = text(&object.written, "/apiVersion").unwrap_or_default();
        group.contains("projectcalico.org/")
            || group.starts_with("operator.tigera.io/")
            || is_workload(&object.written)
    };
    if !export.iter().any(is_of_calico) {
        return Err(
            "found no objects of Calico; docs/guides/moving-from-calico.md shows how to export them".into()
        );
    }
    let mut import = Import::default();
    // Set `egressToNode` and `nodeSourceAddress` explicitly: these values are the defaults only if `tartan apply` creates the
    // network.
    let keys = [("preset", "calico"), ("egressToNode", "policy"), ("nodeSourceAddress", "uplink")];
    import.spec.extend(keys.map(|(key, value)| (key.into(), value.into())));
    // Sort the objects by Calico's precedence: later objects override earlier ones.
    let mut ordered: Vec<&Surveyed> = export.iter().collect();
    ordered.sort_by_key(|object| match (kind(&object.written), name(&object.written)) {
        ("Installation", "overlay") => 2,
        ("Installation", _) => 1,
        ("DaemonSet", _) => 3,
        _ => 0,
    });
    for object in ordered {
        import.read(object)?;
    }
    import.finish()
}

fn kind(written: &Value) -> &str {
    text(written, "/kind").unwrap_or("object without a kind")
}

fn name(written: &Value) -> &str {
    text(written, "/metadata/name").unwrap_or_default()
}

/// Returns true for the objects that configure Calico or Canal where it was installed from a manifest.
fn is_workload(written: &Value) -> bool {
    matches!(
        (kind(written), name(written)),
        ("ConfigMap", "calico-config" | "canal-config" | "rke2-canal-config")
            | ("DaemonSet", "calico-node" | "canal" | "rke2-canal")
    )
}

/// A setting whose outcome is known only after the whole export has been read.
struct Pending {
    object: String,
    key: &'static str,
    value: Value,
}

#[derive(Default)]
struct Import {
    spec: Map<String, Value>,
    report: Report,
    pools: Pools,
    /// Whether `pools` are from IPPool objects, which take effect when they are applied.
    has_pool_objects: bool,
    /// The keys of `spec` from flannel's configuration, if the cluster runs Canal.
    canal: Option<Map<String, Value>>,
    mtu: Option<Pending>,
    /// The setting that disables BGP.
    no_bgp: Option<Pending>,
    /// The number of objects that are only counted in the report, keyed by kind and by whether Tartan reads that kind.
    counts: BTreeMap<(String, bool), usize>,
}

impl Import {
    fn read(&mut self, Surveyed { written, read }: &Surveyed) -> Result<(), String> {
        let label = format!("{}/{}", kind(written), name(written));
        match read {
            Some(Err(reason)) if kind(written) == "IPPool" => return Err(format!("{label}: {reason}")),
            Some(Err(reason)) => {
                self.report.add(&label, without_effect(&format!("Tartan rejects this object: {reason}")));
            }
            Some(Ok(object)) => self.read_object(&label, object, written),
            None if kind(written) == "Installation" => self.read_installation(&label, written)?,
            None if is_workload(written) => self.read_workload(&label, written)?,
            None => match kinds::replacement(text(written, "/apiVersion"), kind(written)) {
                Some(advice) => {
                    self.report.add(&label, without_effect(&format!("it is not enforced; {advice}")))
                }
                None => *self.counts.entry((kind(written).into(), false)).or_default() += 1,
            },
        }
        Ok(())
    }

    fn read_object(&mut self, label: &str, object: &Object, written: &Value) {
        let settings = entries(written.get("spec"));
        match object.kind() {
            ObjectKind::Policy(PolicyObjectKind::FelixConfiguration) => {
                for (key, value) in settings {
                    let verdict = match name(written) {
                        "default" => felix::convert(key, value, &mut self.spec),
                        node if node.starts_with("node.") => None,
                        _ => Some(without_effect("name the object default or node.NAME")),
                    };
                    self.report.setting(
                        label,
                        key,
                        value,
                        verdict.unwrap_or_else(|| felix::verdict(key, value)),
                    );
                }
            }
            ObjectKind::Policy(PolicyObjectKind::KubeControllersConfiguration) => {
                self.read_controllers(label, written)
            }
            kind @ (ObjectKind::IpPool
            | ObjectKind::BgpConfiguration
            | ObjectKind::BgpPeer
            | ObjectKind::IpamConfiguration) => {
                for (key, value) in settings {
                    let verdict = match calico::difference(kind, key, value) {
                        Some(_) if key == "ipipMode" => changed(IPIP),
                        Some((Treatment::Replaced, advice)) => changed(advice),
                        Some((_, advice)) => without_effect(advice),
                        None if UNUSED.contains(&key) => without_effect("Tartan has no such setting"),
                        None => kept(""),
                    };
                    self.report.setting(label, key, value, verdict);
                }
            }
            _ => *self.counts.entry((kind(written).into(), true)).or_default() += 1,
        }
        match object {
            Object::IpPool(pool) => {
                self.pools.0.push(pool.spec.clone());
                self.has_pool_objects = true;
            }
            Object::BgpConfiguration(configuration) if name(written) == "default" => {
                self.spec.extend(
                    configuration.spec.as_number.map(|number| ("bgp".into(), json!({"asNumber": number}))),
                );
            }
            _ => {}
        }
    }

    fn read_controllers(&mut self, label: &str, written: &Value) {
        const READ: [&str; 3] = [
            "node.hostEndpoint.autoCreate",
            "node.hostEndpoint.createDefaultHostEndpoint",
            "loadBalancer.assignIPs",
        ];
        let mut settings: Vec<(String, &Value)> =
            entries(written.get("spec")).map(|(key, value)| (key.into(), value)).collect();
        while let Some((path, value)) = settings.pop() {
            settings.extend(entries(Some(value)).map(|(key, inner)| (format!("{path}.{key}"), inner)));
            if path.strip_prefix("controllers.").is_some_and(|path| READ.contains(&path)) {
                self.report.setting(label, &path, value, kept(""));
            } else if path.ends_with(".templates") {
                self.report.setting(
                    label,
                    &path,
                    value,
                    without_effect("create these HostEndpoints manually"),
                );
            } else if !value.is_object() {
                self.report.setting(
                    label,
                    &path,
                    value,
                    without_effect("this configures Calico's controllers"),
                );
            }
        }
    }

    fn read_installation(&mut self, label: &str, written: &Value) -> Result<(), String> {
        for (key, value) in entries(written.get("spec")).filter(|(key, _)| *key != "calicoNetwork") {
            self.report.setting(label, key, value, installation::of_spec(key, value));
        }
        for (key, value) in entries(written.pointer("/spec/calicoNetwork")) {
            let pending = |key| Some(Pending { object: label.into(), key, value: value.clone() });
            match key {
                "ipPools" => self.read_operator_pools(label, written)?,
                "mtu" => self.mtu = pending("calicoNetwork.mtu"),
                "bgp" if value == "Disabled" => self.no_bgp = pending("calicoNetwork.bgp"),
                "bgp" => self.report.setting(label, "calicoNetwork.bgp", value, kept("")),
                _ => self.report.setting(
                    label,
                    &format!("calicoNetwork.{key}"),
                    value,
                    installation::of_network(key, value),
                ),
            }
        }
        Ok(())
    }

    fn read_operator_pools(&mut self, label: &str, written: &Value) -> Result<(), String> {
        for (number, entry) in items(written, "/spec/calicoNetwork/ipPools").enumerate() {
            let path = format!("calicoNetwork.ipPools[{number}]");
            let pool = installation::pool(entry).map_err(|reason| format!("{label}: {path}: {reason}"))?;
            let known = self.pools.0.iter().position(|other| other.cidr == pool.cidr);
            let has_object = self.has_pool_objects && known.is_some();
            for (key, value) in entries(Some(entry)) {
                let verdict = match key {
                    _ if has_object => kept("in the IPPool with this range"),
                    _ if self.has_pool_objects => {
                        without_effect("the export has IPPools, but none with this range")
                    }
                    "name" => without_effect("pods can request a pool by name only if it is an IPPool"),
                    "encapsulation" if pool.ipip_mode.is_some() => changed(IPIP),
                    "cidr" if pools::is_listed(&pool) => kept(""),
                    "encapsulation" | "natOutgoing" | "disableNewAllocations" => kept(""),
                    _ if pools::is_special(&pool) => {
                        without_effect("this pool needs an IPPool; export the cluster's IPPools too")
                    }
                    _ => kept(""),
                };
                self.report.setting(label, &format!("{path}.{key}"), value, verdict);
            }
            if !self.has_pool_objects {
                if entry.get("encapsulation").is_none() && pool.ipip_mode.is_some() {
                    self.report.add(&format!("{label} {path}, which uses IPIP by default"), changed(IPIP));
                }
                self.pools.0.retain(|other| other.cidr != pool.cidr);
                self.pools.0.push(pool);
            }
        }
        Ok(())
    }

    /// Reads flannel's part of Canal's ConfigMap.
    fn read_net_conf(&mut self, label: &str, written: &Value) -> Result<(), String> {
        let name = "default".parse().map_err(|_| "invalid network name")?;
        let imported = flannel::import(text(written, "/data/net-conf.json").unwrap_or_default(), &name);
        let imported = imported.map_err(|error| format!("{label}: net-conf.json: {error}"))?;
        self.report.add(
            &format!("{label} net-conf.json"),
            kept("as the preset canal, with its pools and VXLAN settings"),
        );
        for word in imported.notes.iter().filter(|word| word.at.is_some()) {
            self.report.add(&format!("{label} net-conf.json"), changed(&word.to_string()));
        }
        let mut spec: Map<String, Value> = entries(json!(imported.network).get("spec"))
            .map(|(key, value)| (key.into(), value.clone()))
            .collect();
        spec.insert("preset".into(), "canal".into());
        spec.insert("masquerade".into(), (text(written, "/data/masquerade") != Some("false")).into());
        self.canal = Some(spec);
        Ok(())
    }

    /// Reads the ConfigMap of Calico or Canal, or Felix's settings in the environment of their DaemonSet.
    fn read_workload(&mut self, label: &str, written: &Value) -> Result<(), String> {
        for (key, value) in entries(written.get("data")) {
            let pending = |key| Some(Pending { object: label.into(), key, value: value.clone() });
            match key {
                "net-conf.json" => self.read_net_conf(label, written)?,
                "masquerade" => self.report.setting(label, key, value, kept("")),
                "canal_iface" if value != "" => self.report.setting(
                    label,
                    key,
                    value,
                    changed("install Tartan with this value as `interface`"),
                ),
                "veth_mtu" => self.mtu = pending("veth_mtu"),
                "calico_backend" if value != "bird" => self.no_bgp = pending("calico_backend"),
                "cni_network_config" => {
                    let note = "Tartan's plugin replaces Calico's and its IPAM plugin, and supports host ports and bandwidth limits; add other chained plugins to 10-tartan.conflist";
                    self.report.add(&format!("{label} {key}"), changed(note));
                }
                "calico_backend" => self.report.setting(label, key, value, kept("")),
                _ => self.report.add(
                    &format!("{label} {key}"),
                    without_effect("this configures Calico's own components"),
                ),
            }
        }
        let containers = items(written, "/spec/template/spec/containers");
        for variable in containers.flat_map(|container| items(container, "/env")) {
            let (Some(name), Some(value)) = (text(variable, "/name"), variable.get("value")) else {
                continue;
            };
            let converted =
                name.strip_prefix("FELIX_").and_then(|key| felix::convert(key, value, &mut self.spec));
            match converted {
                Some(verdict) => self.report.setting(label, name, value, verdict),
                // Do not print the values of other variables, because they may be secrets.
                None => self.report.add(
                    &format!("{label} {name}"),
                    without_effect("Tartan reads Calico's objects, not this variable"),
                ),
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(ClusterNetwork, Report), String> {
        // So far, only Felix's WireGuard switch can have set this key.
        let uses_wireguard = self.spec.contains_key("encryption");
        match self.canal.take() {
            Some(flannel) => {
                self.spec.retain(|key, _| !["bgp", "nodeSourceAddress"].contains(&key.as_str()));
                self.spec.extend(flannel);
                self.pools.0.clear();
            }
            None => self.write_pools(),
        }
        if uses_wireguard {
            self.spec.insert("paths".into(), json!(["wireguard"]));
            self.spec.insert("authentication".into(), "nodeKeys".into());
        }
        self.write_mtu();
        for ((kind, is_read), count) in &self.counts {
            let verdict = if *is_read { kept("") } else { without_effect("Tartan does not read this kind") };
            self.report.add(&format!("{count} {kind}"), verdict);
        }
        let text = json!({"apiVersion": API_VERSION, "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": self.spec});
        let network = match object::parse("", &text.to_string()).map(|mut objects| objects.pop()) {
            Ok(Some(Object::ClusterNetwork(network))) => Ok(network),
            Err(ObjectError::Text { reason, .. }) => Err(reason),
            Err(ObjectError::Network { source, .. }) => Err(source.to_string()),
            _ => Err("it cannot be read".into()),
        };
        let network =
            network.map_err(|reason| format!("the resulting ClusterNetwork is invalid: {reason}"))?;
        self.report.ports = ports(&network.resolve().map_err(|error| error.to_string())?);
        Ok((network, self.report))
    }

    /// Writes the pools, the paths and the fabric.
    fn write_pools(&mut self) {
        self.pools.write(&mut self.spec);
        if self.pools.active().next().is_none() {
            let note = "the export has none, so the network uses 10.244.0.0/16 without an overlay; export the IPPools too";
            self.report.add("pools for pods", changed(note));
        } else if self.pools.need_objects() && !self.has_pool_objects {
            let note = "the ClusterNetwork treats all pools alike; export the cluster's IPPools too";
            self.report.add("differences between pools", without_effect(note));
        }
        let mode = self.pools.tunnel_mode();
        for (key, default) in [("port", VXLAN_PORT), ("vni", VXLAN_VNI)] {
            if mode != TunnelMode::Never && self.spec.get("vxlan").is_none_or(|it| it.get(key).is_none()) {
                felix::set_vxlan(&mut self.spec, key, default);
            }
        }
        for pool in
            self.pools.active().filter(|pool| mode != TunnelMode::Never && pool.tunnel_mode().is_none())
        {
            let range = pool.cidr.map(|cidr| cidr.to_string()).unwrap_or_default();
            let note = "it follows the network's `paths`; set `vxlanMode: Never` in its IPPool to keep it unencapsulated";
            self.report.add(&format!("pool {range} without encapsulation"), changed(note));
        }
        let Some(Pending { object, key, value }) = self.no_bgp.take() else { return };
        let verdict = if self.has_pool_objects {
            changed(
                "IPPools need a network with BGP, so nodes speak BGP with each other; to avoid that, delete the IPPools, and set `fabric: overlay`",
            )
        } else {
            self.spec.insert("fabric".into(), "overlay".into());
            self.spec.remove("bgp");
            kept(
                "as `fabric: overlay`; this network takes its pools from spec.pools, so delete Calico's IPPools and BGP objects",
            )
        };
        self.report.setting(&object, key, &value, verdict);
    }

    fn write_mtu(&mut self) {
        let Some(Pending { object, key, value }) = self.mtu.take() else { return };
        let bytes = value.as_u64().or_else(|| value.as_str()?.parse().ok());
        // Tartan's tunnels have longer headers than Calico's. Encrypted VXLAN, which an IPPool may add, takes 84 bytes compared
        // with WireGuard's 60. VXLAN takes 50 bytes compared with 20 for IP-in-IP.
        let overhead = match (self.spec.contains_key("encryption"), self.pools.use_ipip()) {
            (true, _) => 24,
            (false, true) => 30,
            (false, false) => 0,
        };
        let verdict: Verdict = match bytes {
            Some(0) => kept("Tartan detects the MTU"),
            Some(bytes) if overhead > 0 => {
                self.spec.insert("mtu".into(), bytes.saturating_sub(overhead).into());
                changed(&format!(
                    "spec.mtu is {overhead} bytes less, because Tartan's tunnel has longer headers"
                ))
            }
            Some(bytes) => {
                self.spec.insert("mtu".into(), bytes.into());
                kept("as spec.mtu")
            }
            None => without_effect("this is not a number"),
        };
        self.report.setting(&object, key, &value, verdict);
    }
}

/// Returns the ports and protocols that must be open between the nodes of a network.
fn ports(network: &Network) -> Vec<String> {
    let Ports { numbers, has_esp, .. } = Ports::of_nodes(Some(network), false);
    let purpose = |protocol: &str, port: u16| match (protocol, port) {
        ("udp", _) if port == network.vxlan.port.get() => "VXLAN",
        ("tcp", _) => "BGP",
        (_, 3784) => "BFD",
        _ => "encryption",
    };
    let ports =
        numbers.iter().map(|(protocol, port)| format!("{port}/{protocol} ({})", purpose(protocol, *port)));
    ports.chain(has_esp.then(|| "IP protocol 50 (ESP)".into())).chain(["ICMP echo (probes)".into()]).collect()
}

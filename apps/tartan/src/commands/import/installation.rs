//! Converts the settings of the Calico operator's Installation object.

use serde_json::{Map, Value, json};
use tartan_objects::calico::IpPoolSpec;
use tartan_objects::object::{self, Object};

use super::felix::NEEDS_KUBE_PROXY;
use super::report::{Verdict, changed, entries, kept, without_effect};

/// Converts an entry of `calicoNetwork.ipPools` to the IPPool that the operator would create.
///
/// # Errors
/// Fails if the entry is not a valid pool.
pub(super) fn pool(entry: &Value) -> Result<IpPoolSpec, String> {
    let is_ipv6 = entry.get("cidr").and_then(Value::as_str).is_some_and(|cidr| cidr.contains(':'));
    // The operator's defaults differ between IPv4 and IPv6.
    let mut spec: Map<String, Value> = Map::new();
    spec.insert("natOutgoing".into(), (!is_ipv6).into());
    let mut encapsulation = if is_ipv6 { "None" } else { "IPIP" };
    for (key, value) in entries(Some(entry)) {
        let (key, value) = match (key, value.as_str()) {
            ("name", _) | (_, Some("")) => continue,
            ("encapsulation", Some(word)) => {
                encapsulation = word;
                continue;
            }
            ("natOutgoing", Some(word @ ("Enabled" | "Disabled"))) => (key, (word == "Enabled").into()),
            ("disableNewAllocations", _) => ("disabled", value.clone()),
            _ => (key, value.clone()),
        };
        spec.insert(key.into(), value);
    }
    let (key, mode) = match encapsulation {
        "IPIP" => ("ipipMode", "Always"),
        "IPIPCrossSubnet" => ("ipipMode", "CrossSubnet"),
        "VXLAN" => ("vxlanMode", "Always"),
        "VXLANCrossSubnet" => ("vxlanMode", "CrossSubnet"),
        "None" => ("vxlanMode", "Never"),
        other => return Err(format!("unknown encapsulation {other:?}")),
    };
    spec.insert(key.into(), mode.into());
    let text = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": "pool"}, "spec": spec});
    match object::parse("", &text.to_string()).map(|mut objects| objects.pop()) {
        Ok(Some(Object::IpPool(pool))) => Ok(pool.spec),
        Err(object::ObjectError::Text { reason, .. }) => Err(reason),
        _ => Err("not a valid pool".into()),
    }
}

/// Returns the import outcome for a key of `calicoNetwork` that has no equivalent in the ClusterNetwork.
pub(super) fn of_network(key: &str, value: &Value) -> Verdict {
    match (key, value.as_str()) {
        ("linuxDataplane", Some("BPF" | "VPP")) => changed(NEEDS_KUBE_PROXY),
        ("linuxDataplane", _) => changed("Tartan uses BPF and nftables"),
        ("windowsDataplane" | "containerIPForwarding", Some("Disabled"))
        | ("multiInterfaceMode", Some("None"))
        | ("hostPorts", Some("Enabled")) => kept(""),
        ("windowsDataplane", _) => without_effect("Tartan runs only on Linux"),
        ("hostPorts", _) => without_effect("pods can use host ports"),
        ("nodeAddressAutodetectionV4" | "nodeAddressAutodetectionV6", _) => without_effect(
            "Tartan selects the uplink itself; to choose one, set `interface` (docs/reference/configuration.md)",
        ),
        ("linuxPolicySetupTimeoutSeconds", _) => changed("a pod always starts with its policies in force"),
        _ => without_effect("Tartan has no such setting"),
    }
}

/// Returns the import outcome for a key of `spec` other than `calicoNetwork`.
pub(super) fn of_spec(key: &str, value: &Value) -> Verdict {
    let word = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or("Calico");
    let directory =
        |(key, setting): (&str, &str)| Some(format!("--set {setting}={}", value.get(key)?.as_str()?));
    let directories: Vec<String> =
        [("binDir", "cniBinDir"), ("confDir", "cniConfDir")].into_iter().filter_map(directory).collect();
    match key {
        "cni" if !directories.is_empty() => changed(&format!(
            "Tartan replaces the plugin and assigns addresses; install it with {}",
            directories.join(" ")
        )),
        "cni" if word("/type") != "Calico" => {
            changed("Tartan replaces that plugin too; it cannot enforce policies on another plugin's network")
        }
        "cni" if word("/ipam/type") != "Calico" => {
            changed("Tartan assigns addresses itself, from the network's pools")
        }
        "cni" => kept("Tartan provides the plugin and assigns addresses"),
        "variant" if value != "Calico" => changed("Tartan supports only the features of open source Calico"),
        _ => without_effect("this configures Calico's own components"),
    }
}

//! Converts Felix settings to ClusterNetwork settings.

use serde_json::{Map, Value, json};
use tartan_objects::calico;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};

use super::report::{Verdict, changed, kept, without_effect};

const FELIX: ObjectKind = ObjectKind::Policy(PolicyObjectKind::FelixConfiguration);
/// The settings that agents read from a FelixConfiguration.
const READ: [&str; 3] = ["failsafeInboundHostPorts", "failsafeOutboundHostPorts", "serviceLoopPrevention"];
pub(super) const NEEDS_KUBE_PROXY: &str = "Calico may have replaced kube-proxy; enable kube-proxy before you migrate, and switch to Tartan's Services afterwards";

/// Converts a setting that applies to all nodes into keys of `spec`. Returns `None` if the ClusterNetwork has no equivalent.
/// Names are compared case-insensitively, because environment variables spell them in upper case.
pub(super) fn convert(key: &str, value: &Value, spec: &mut Map<String, Value>) -> Option<Verdict> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_ascii_lowercase);
    // Felix accepts these words for true (felix/config/param_types.go).
    let is_true = ["true", "1", "yes", "y", "t"].contains(&text.as_str());
    Some(match (key.to_ascii_lowercase().as_str(), text.as_str()) {
        ("wireguardenabled" | "wireguardenabledv6", _) if is_true => {
            spec.insert("encryption".into(), "required".into());
            changed(
                "the network has `encryption: required` and the path wireguard, with Tartan's own keys and port \
                 (docs/guides/encryption.md)",
            )
        }
        ("vxlanport", _) => {
            set_vxlan(spec, "port", text.parse().ok().filter(|port| *port > 0)?);
            kept("as spec.vxlan.port")
        }
        ("vxlanvni", _) => {
            set_vxlan(spec, "vni", text.parse().ok().filter(|vni| *vni > 0)?);
            kept("as spec.vxlan.vni; delete the link vxlan.calico before the agent starts")
        }
        ("policysyncpathprefix", path) if !path.is_empty() => {
            spec.insert("serviceMesh".into(), true.into());
            changed(
                "the network has `serviceMesh: true`, and the agent replaces Dikastes (docs/guides/service-mesh.md)",
            )
        }
        ("defaultendpointtohostaction", "accept" | "return") => {
            kept("pods reach their node unless a policy denies it")
        }
        ("defaultendpointtohostaction", "drop") => {
            without_effect("pods reach their node unless an egress policy denies it")
        }
        ("bpfenabled", _) if is_true => changed(NEEDS_KUBE_PROXY),
        _ => return None,
    })
}

/// Sets a key of `spec.vxlan`.
pub(super) fn set_vxlan(spec: &mut Map<String, Value>, key: &str, number: u32) {
    if let Some(vxlan) = spec.entry("vxlan").or_insert_with(|| json!({})).as_object_mut() {
        vxlan.insert(key.into(), number.into());
    }
}

/// Returns the import outcome for a FelixConfiguration setting that is not converted.
pub(super) fn verdict(key: &str, value: &Value) -> Verdict {
    match calico::difference(FELIX, key, value) {
        Some((_, advice)) => without_effect(advice),
        None if READ.contains(&key) => kept(""),
        None if calico::is_felix_default(key, value) => without_effect("this is Calico's default"),
        None => without_effect("Tartan has no such setting"),
    }
}

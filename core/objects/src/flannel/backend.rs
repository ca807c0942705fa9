//! Maps flannel's backends to Tartan's paths.

use tartan_model::{Encryption, Mtu, Vni};

use super::keys::Keys;
use super::{FlannelError, Note, mtu};
use crate::network::VXLAN_PORT;

/// The VXLAN overhead in bytes that flannel subtracts from the MTU, for both IPv4 and IPv6.
const OVERHEAD: u64 = 50;

/// The ClusterNetwork settings that correspond to a flannel backend.
pub(super) struct Backend {
    pub(super) paths: Vec<&'static str>,
    pub(super) vni: Vni,
    pub(super) port: u16,
    pub(super) mtu: Option<Mtu>,
    pub(super) encryption: Option<Encryption>,
}

/// The keys of the backends `wireguard` and `ipsec`.
const SETTINGS: [&str; 8] = [
    "PSK",
    "ListenPort",
    "ListenPortV6",
    "Mode",
    "PersistentKeepaliveInterval",
    "MTU",
    "UDPEncap",
    "ESPProposal",
];

/// Unsupported backends, each with its error message.
const REFUSED: [(&str, &str); 6] = [
    ("extension", "custom commands are not supported; use \"host-gw\" or \"vxlan\", whichever is equivalent"),
    (
        "alloc",
        "allocating blocks without forwarding pod traffic is not supported; use \"host-gw\" or \"vxlan\"",
    ),
    (
        "tencent-vpc",
        "cloud route tables are not supported; use \"vxlan\", or \"host-gw\" if all nodes are on one link",
    ),
    (
        "aws-vpc",
        "flannel has removed this backend; use \"vxlan\", or \"host-gw\" if all nodes are on one link",
    ),
    ("gce", "flannel has removed this backend; use \"vxlan\", or \"host-gw\" if all nodes are on one link"),
    (
        "ali-vpc",
        "flannel has removed this backend; use \"vxlan\", or \"host-gw\" if all nodes are on one link",
    ),
];

impl Backend {
    pub(super) fn take(keys: &mut Keys<'_>, words: &mut Vec<Note>) -> Result<Backend, FlannelError> {
        let Some(mut own) = keys.object("Backend")? else {
            let says = "not set: assuming vxlan, flannel's documented default (its code defaults to udp)";
            words.push(Note { key: "Backend", at: None, message: says.into() });
            return Ok(Backend::with_paths(vec!["vxlan"]));
        };
        let backend = match own.text("Type")?.as_deref() {
            Some("vxlan") => Self::vxlan(&mut own, words)?,
            Some("host-gw") => {
                let says = "imported as path direct, which needs all nodes on one link. To reach nodes behind a \
                 router, add a fallback path, as in [direct, vxlan]";
                own.add_note(words, "Type", says);
                Self::with_paths(vec!["direct"])
            }
            Some("ipip") => {
                own.add_note(
                    words,
                    "Type",
                    "IPIP is not supported: VXLAN is used instead, with 30 more bytes per packet",
                );
                Self::with_paths(direct_if(own.flag("DirectRouting")?, "vxlan"))
            }
            None | Some("") => {
                own.add_note(
                    words,
                    "Backend",
                    "Type is missing, although flannel requires it; assuming vxlan",
                );
                Self::vxlan(&mut own, words)?
            }
            Some("udp") => {
                if own.number("Port")?.is_some() {
                    let says = "ignored: to change the port of the userspace tunnel (8473), set sleeve_port in tartand.toml";
                    own.add_note(words, "Port", says);
                }
                Self::with_paths(vec!["sleeve"])
            }
            Some("wireguard") => {
                let says = "encryption: required, with the path wireguard and node keys. The store must not be gossip";
                Self::encrypted(&mut own, words, "wireguard", says)
            }
            Some("ipsec") => {
                let says = "encryption: required. Outside Kubernetes and etcd, give every node the same password first: \
                            tartan encryption password";
                Self::encrypted(&mut own, words, "vxlan", says)
            }
            Some(other) => return Err(refused(&own, other)),
        };
        own.unknown(words);
        Ok(backend)
    }

    fn with_paths(paths: Vec<&'static str>) -> Backend {
        Backend { paths, vni: Vni::ONE, port: VXLAN_PORT, mtu: None, encryption: None }
    }

    /// Converts the backends `wireguard` and `ipsec`. Their settings are ignored, because Tartan creates its own keys
    /// and reads peers from the store.
    fn encrypted(
        own: &mut Keys<'_>,
        words: &mut Vec<Note>,
        path: &'static str,
        says: &'static str,
    ) -> Backend {
        own.add_note(words, "Type", says);
        for key in SETTINGS {
            if own.has(key) {
                own.add_note(words, key, "ignored: Tartan does not need this key");
            }
        }
        Backend { encryption: Some(Encryption::Required), ..Self::with_paths(vec![path]) }
    }

    fn vxlan(own: &mut Keys<'_>, words: &mut Vec<Note>) -> Result<Backend, FlannelError> {
        let mut backend = Self::with_paths(direct_if(own.flag("DirectRouting")?, "vxlan"));
        if let Some(vni) = own.number("VNI")? {
            let vni = u32::try_from(vni).ok().and_then(|vni| Vni::try_from(vni).ok());
            let range = "the VXLAN network identifier must be from 1 to 16777215";
            backend.vni = vni.ok_or_else(|| own.wrong("VNI", range))?;
        }
        match own.number("Port")? {
            None => {}
            Some(0) => own.add_note(words, "Port", "0 means the kernel's default port, 8472"),
            Some(port) => {
                let port =
                    u16::try_from(port).map_err(|_| own.wrong("Port", "the port must be from 1 to 65535"))?;
                backend.port = port;
            }
        }
        if own.flag("GBP")? == Some(true) {
            own.add_note(words, "GBP", "ignored: Tartan does not use VXLAN group policy");
        }
        if own.flag("Learning")? == Some(true) {
            own.add_note(
                words,
                "Learning",
                "ignored: the agent writes all forwarding entries, so MAC learning is not needed",
            );
        }
        if let Some(bytes) = own.number("MTU")?.filter(|bytes| *bytes > 0) {
            let inner = bytes.checked_sub(OVERHEAD).and_then(mtu);
            let inner = inner.ok_or_else(|| {
                own.wrong("MTU", "the MTU leaves pods less than 576 bytes, or exceeds 65535")
            })?;
            let says = format!(
                "flannel sets the underlay MTU, but Tartan sets the pod MTU: {inner}. Use `auto` to derive it \
                 from the underlay"
            );
            own.add_note(words, "MTU", says);
            backend.mtu = Some(inner);
        }
        for key in ["MacPrefix", "Name"] {
            if own.has(key) {
                own.add_note(words, key, "ignored: this key is for Windows, which Tartan does not support");
            }
        }
        Ok(backend)
    }
}

fn direct_if(direct: Option<bool>, or: &'static str) -> Vec<&'static str> {
    if direct == Some(true) { vec!["direct", or] } else { vec![or] }
}

fn refused(own: &Keys<'_>, kind: &str) -> FlannelError {
    let known = REFUSED.iter().find(|(name, _)| *name == kind).map(|(_, reason)| *reason);
    let reason = known.unwrap_or("flannel has no such backend; write \"vxlan\" or \"host-gw\"");
    FlannelError::Backend { at: own.at("Type"), kind: kind.chars().take(40).collect(), reason }
}

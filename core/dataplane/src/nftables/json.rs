//! The JSON form of an element, as `tartan bundle` writes it: `{"table": FAMILY, "value": {KIND: FIELDS}}`.

use std::collections::BTreeMap;

use serde::ser::{Serialize, SerializeStruct, Serializer};

use super::{Element, Value};
use crate::host_ports::Forwarding;

/// The sets whose kind in JSON is not their name, and whether only the first field is written.
const KINDS: [(&str, &str, bool); 15] = [
    ("macs", "mac", false),
    ("sources", "source", false),
    ("extra", "extrasource", false),
    ("nodes", "node", true),
    ("tunnels", "tunnel", false),
    ("vnis", "vxlan", false),
    ("ports", "port", true),
    ("kept", "nomasquerade", false),
    ("across", "crossnetwork", false),
    ("services", "servicerange", true),
    ("itself", "itself", true),
    ("encrypted_vnis", "encryptedvxlan", false),
    ("local", "localpod", true),
    ("pods", "encryptedrange", true),
    ("receivers", "receiver", false),
];

impl Serialize for Element {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = self.set.name.trim_end_matches("_ipv4").trim_end_matches("_ipv6");
        let (_, kind, is_single) =
            KINDS.into_iter().find(|kind| kind.0 == name).unwrap_or((name, name, false));
        let mut json = serializer.serialize_struct("Element", 2)?;
        json.serialize_field("table", self.table.family.as_str())?;
        match (Forwarding::of(self), &*self.values) {
            (Some(forwarding), _) => {
                json.serialize_field("value", &BTreeMap::from([("hostport", forwarding)]))
            }
            (_, [link @ Value::IfName(_), tag]) if kind == "receiver" => {
                let family = self.set.name.rsplit('_').next();
                json.serialize_field("value", &BTreeMap::from([(kind, (link, family, tag))]))
            }
            (_, [first, ..]) if is_single => json.serialize_field("value", &BTreeMap::from([(kind, first)])),
            (_, all) => json.serialize_field("value", &BTreeMap::from([(kind, all)])),
        }?;
        json.end()
    }
}

//! EgressGateway: sends the connections of selected pods out of the cluster through one node, with a fixed source address.

use std::net::IpAddr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use tartan_model::{Cidr, Family};

use crate::calico::{Checked, Mistake, ObjectSelector, Resource, kind, nets};
use crate::meta::nullable;
use crate::network::ApiVersion;
use crate::written::unless_empty;

/// Maximum number of destinations. Each needs a set element for every selected pod of a node.
const MAX_DESTINATIONS: usize = 256;
/// Maximum number of excluded destinations. Each splits a selected range into up to 128.
const MAX_EXCLUDED: usize = 64;

kind!(EgressGatewayKind { EgressGateway });

pub type EgressGateway = Resource<EgressGatewayKind, EgressGatewaySpec, ApiVersion>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct EgressGatewaySpec {
    /// Selects the namespaces of the pods. `None` selects all.
    #[serde(deserialize_with = "selector", skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// Selects the pods in those namespaces. `None` selects all.
    #[serde(deserialize_with = "selector", skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
    /// The selected destinations. Empty means everything outside the cluster.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub destinations: Vec<Cidr>,
    /// The exceptions from `destinations`.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub excluded_destinations: Vec<Cidr>,
    /// Selects the nodes that may be the gateway. `None` selects all.
    #[serde(deserialize_with = "selector", skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<ObjectSelector>,
    /// The source addresses, at most one in each family. Empty means the active node's own.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
}

impl EgressGatewaySpec {
    /// Returns the selected destinations, without overlaps.
    pub fn selected_destinations(&self) -> Vec<Cidr> {
        let mut ranges = Cidr::aggregate(self.destinations.iter().copied());
        if ranges.is_empty() {
            ranges.extend(Family::ALL.map(Cidr::everything));
        }
        ranges.into_iter().flat_map(|range| range.without(&self.excluded_destinations)).collect()
    }

    /// Returns the entry of `addresses` in a family.
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|address| Family::of(*address) == family)
    }
}

impl Checked for EgressGateway {
    fn mistake(&self) -> Mistake {
        let spec = &self.spec;
        let selectors = [
            ("namespaceSelector", &spec.namespace_selector),
            ("selector", &spec.selector),
            ("nodeSelector", &spec.node_selector),
        ];
        for (key, selector) in selectors {
            if selector.as_ref().is_some_and(ObjectSelector::uses_global) {
                return Some((key, "global() is valid only in the rules of a policy: remove it".into()));
            }
        }
        if spec.destinations.len() > MAX_DESTINATIONS {
            let message =
                format!("there are more than {MAX_DESTINATIONS} destinations: merge them into larger ranges");
            return Some(("destinations", message));
        }
        if spec.excluded_destinations.len() > MAX_EXCLUDED {
            let message = format!("there are more than {MAX_EXCLUDED} ranges: merge them into larger ones");
            return Some(("excludedDestinations", message));
        }
        for (index, address) in spec.addresses.iter().enumerate() {
            let family = Family::of(*address);
            if !can_be_source(*address) {
                return Some((
                    "addresses",
                    format!("{address} cannot be a source address: write a routed unicast address"),
                ));
            }
            if spec.addresses.iter().take(index).any(|other| Family::of(*other) == family) {
                return Some((
                    "addresses",
                    format!("there are several {family} addresses: write at most one"),
                ));
            }
        }
        None
    }
}

/// Reads a selector. Users of Kubernetes often write a map of labels instead, so the error shows the same as an expression.
fn selector<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ObjectSelector>, D::Error> {
    let written = Value::deserialize(from)?;
    let Value::Object(keys) = &written else { return unless_empty(written).map_err(D::Error::custom) };
    let labels = keys.get("matchLabels").and_then(Value::as_object).unwrap_or(keys);
    let mut terms: Vec<String> =
        labels.iter().filter_map(|(key, it)| Some(format!("{key} == '{}'", it.as_str()?))).collect();
    if terms.is_empty() {
        terms.push("app == 'web'".into());
    }
    Err(D::Error::custom(format!(
        "selector, namespaceSelector and nodeSelector are expressions, not maps such as matchLabels: write {}",
        terms.join(" && ")
    )))
}

fn can_be_source(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    !is_special && !address.is_unspecified() && !address.is_loopback() && !address.is_multicast()
}

#[cfg(test)]
mod tests {
    use crate::object::parse;

    fn error(spec: &str) -> Option<String> {
        let text = format!(
            "{{apiVersion: tartan.dev/v1alpha1, kind: EgressGateway, metadata: {{name: a}}, spec: {{{spec}}}}}"
        );
        parse("a.yaml", &text).err().map(|error| error.to_string())
    }

    #[test]
    fn invalid_settings_are_rejected() {
        assert_eq!(
            error("selector: app == 'a', destinations: [192.0.2.1], addresses: [192.0.2.9, 'fd00::9']"),
            None
        );
        let many: Vec<String> =
            (0..=256).map(|number| format!("10.{}.{}.1", number / 256, number % 256)).collect();
        for (spec, expected) in [
            ("addresses: [192.0.2.9, 192.0.2.10]", "several ipv4 addresses"),
            ("addresses: [127.0.0.1]", "cannot be a source"),
            ("addresses: ['fe80::1']", "cannot be a source"),
            ("addresses: ['::ffff:192.0.2.9']", "cannot be a source"),
            ("namespaceSelector: global()", "global()"),
            ("podSelector: all()", "podSelector"),
            ("selector: {matchLabels: {app: pay}}", "app == 'pay'"),
            ("nodeSelector: {role: edge}", "role == 'edge'"),
            (&format!("excludedDestinations: [{}]", many.join(", ")), "more than 64"),
            (&format!("destinations: [{}]", many.join(", ")), "more than 256"),
        ] {
            assert!(error(spec).is_some_and(|error| error.contains(expected)), "{spec}: {:?}", error(spec));
        }
    }
}

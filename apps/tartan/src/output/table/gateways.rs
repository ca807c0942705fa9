//! The tables of EgressGateways.

use tartan_api::gateways::GatewayRow;
use tartan_objects::calico::ObjectSelector;
use tartan_objects::egress::EgressGateway;
use tartan_objects::object::Object;

use super::fields::source;
use super::{Layout, Rows, list, some};

impl Rows for EgressGateway {
    const HEADER: &[&str] = &["NAME", "NAMESPACES", "SELECTOR", "DESTINATIONS", "NODES", "ADDRESSES", "FROM"];
    const PLURAL: &str = "EgressGateways";
    fn cells(&self) -> Vec<String> {
        let selector = |selector: &Option<ObjectSelector>| {
            selector.as_ref().map_or("all()", ObjectSelector::as_str).to_owned()
        };
        let spec = &self.spec;
        vec![
            self.metadata.name.to_string(),
            selector(&spec.namespace_selector),
            selector(&spec.selector),
            if spec.destinations.is_empty() { "all".into() } else { list(&spec.destinations) },
            selector(&spec.node_selector),
            list(&spec.addresses),
            source(&self.metadata.annotations),
        ]
    }
}

/// Returns the table of `tartan get egressgateways`: the objects, each with its state.
pub(crate) fn gateways_with_state(objects: &[Object], states: &[GatewayRow]) -> String {
    let mut rows = Vec::new();
    for object in objects {
        let Object::EgressGateway(gateway) = object else { continue };
        let state = states.iter().find(|state| state.name == gateway.metadata.name);
        let mut cells = gateway.cells();
        cells.extend([
            some(state.and_then(|state| state.active.as_ref())),
            some(state.map(|state| state.pods)),
            list(state.map_or(&[][..], |state| &state.sources)),
        ]);
        rows.push(cells);
    }
    let header = [EgressGateway::HEADER, &["ACTIVE", "PODS", "SOURCES"]].concat();
    let layout =
        Layout { header: &header, brief: &["NAME", "ACTIVE", "PODS", "SOURCES", "DESTINATIONS"], notes: &[] };
    layout.render(rows.into_iter())
}

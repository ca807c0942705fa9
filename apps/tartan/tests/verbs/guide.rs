//! Tests that no example in the BGP guide undoes an earlier one, because readers run the examples in order.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tartan_docs::{blocks, calls};
use tartan_objects::calico::ObjectSelector;
use tartan_objects::object::{Object, parse};

/// The objects that the store would hold after the examples so far, by kind and name.
#[derive(Default)]
struct Objects(BTreeMap<(String, String), Value>);

impl Objects {
    fn apply(&mut self, place: &str, object: &Object) {
        let new = serde_json::to_value(object.clone().from_source(None)).unwrap();
        if !new["spec"]["bgp"]["routeReflectorClusterID"].is_null() {
            assert!(
                self.is_selected_as_peer(&new["metadata"]["labels"]),
                "{place}: no BGPPeer selects {new}"
            );
        }
        if let Some(old) = self.0.insert((object.kind().to_string(), object.name()), new.clone()) {
            assert!(has_all(&new, &old), "{place}: {new} undoes a part of {old}");
        }
    }

    fn label(&mut self, node: &str, labels: &[&str]) {
        let object = self.0.entry(("Node".into(), node.into())).or_insert_with(|| json!({}));
        for (key, value) in labels.iter().filter_map(|label| label.split_once('=')) {
            object["metadata"]["labels"][key] = value.into();
        }
    }

    /// Returns true if a BGPPeer's `peerSelector` matches these labels. Such a node has BGP sessions even if it is not part of
    /// the full mesh.
    fn is_selected_as_peer(&self, labels: &Value) -> bool {
        let labels: BTreeMap<String, String> = serde_json::from_value(labels.clone()).unwrap_or_default();
        let selectors = self.0.values().filter_map(|object| object["spec"]["peerSelector"].as_str());
        selectors.map(|text| text.parse::<ObjectSelector>().unwrap()).any(|one| one.matches(&labels))
    }
}

/// Returns true if `new` has all the keys and array items of `old`. Scalar values may differ.
fn has_all(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| has_all(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => old.iter().all(|item| new.contains(item)),
        _ => true,
    }
}

#[test]
fn examples_about_bgp_do_not_undo_each_other() {
    let mut objects = Objects::default();
    for block in blocks().iter().filter(|block| block.place.starts_with("docs/guides/bgp.md:")) {
        for words in calls("tartan", &block.text) {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            if let ["tartan", "node", "label", node, labels @ ..] = words.as_slice() {
                objects.label(node, labels);
            }
        }
        if block.language == "yaml" {
            let written = parse(&block.place, &block.text).unwrap();
            written.iter().for_each(|object| objects.apply(&block.place, object));
        }
    }
    let reflector = &objects.0[&("Node".to_owned(), "n1".to_owned())];
    assert_eq!(reflector["metadata"]["labels"], json!({"rack": "r1", "reflector": "yes"}));
}

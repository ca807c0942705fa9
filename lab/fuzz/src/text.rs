//! Fuzzes the parsers of selectors and objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use tartan_objects::endpoint::valid_labels;
use tartan_objects::object::{Object, ObjectError, parse};
use tartan_policy::form::Endpoint;
use tartan_policy::{MAX_LENGTH, Rulebook, Selector};

fn labels() -> BTreeMap<String, String> {
    [("app", "web"), ("role", "")].map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

#[test]
fn selectors() {
    bolero::check!().for_each(|input: &[u8]| {
        let Ok(text) = std::str::from_utf8(input) else { return };
        match text.parse::<Selector>() {
            Ok(selector) => {
                let canonical = selector.to_string();
                selector.matches(&labels());
                if canonical.len() <= MAX_LENGTH {
                    assert_eq!(canonical.parse(), Ok(selector), "{canonical}");
                }
            }
            Err(error) => assert!((1..=text.chars().count() + 1).contains(&error.at), "{error}"),
        }
    });
}

#[test]
fn objects() {
    bolero::check!().for_each(|input: &[u8]| {
        let Ok(text) = std::str::from_utf8(input) else { return };
        match parse("f", text) {
            Ok(objects) => objects.iter().for_each(check_object),
            Err(ObjectError::Text { line, column, .. }) => {
                let lines = text.split(['\n', '\r']).count() as u64;
                assert!((1..=lines + 1).contains(&line) && column > 0, "{line}:{column} of {lines} lines");
            }
            Err(_) => {}
        }
    });
}

/// Asserts that the object survives a JSON round trip, and that a policy compiles to a consistent result.
fn check_object(object: &Object) {
    let stored = serde_json::to_string(object).unwrap();
    assert_eq!(&serde_json::from_str::<Object>(&stored).unwrap(), object, "{stored}");
    let mut book = Rulebook::default();
    match object {
        Object::NetworkPolicy(policy) => {
            let name = policy.metadata.full_name().parse().unwrap();
            book.put_network_policy(&name, Some(Arc::new(policy.clone())));
        }
        Object::Policy(object) => book.put(object.kind(), &object.name(), Some(Arc::new(object.clone()))),
        _ => return,
    }
    let pod = Endpoint {
        namespace: "default".parse().ok(),
        name: "pod".parse().unwrap(),
        labels: Arc::new(valid_labels(&labels())),
        account: None,
        addresses: ["10.0.0.1", "fd00::1"].map(|address| address.parse().unwrap()).into(),
        ports: Arc::default(),
        local: true,
        profiles: None,
        has_proxy: true,
    };
    book.set_service_mesh(true);
    book.set_endpoint(&0, Some(pod));
    book.settle();
    let engine = book.engine();
    for id in engine.all_as_changes().identities {
        let identity = engine.identity(id).unwrap();
        assert!(identity.classes.iter().all(|class| engine.peer_set(class.peers).is_some()), "{stored}");
    }
}

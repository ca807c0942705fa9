//! Tests of single API requests: create, apply, get, list and delete.

use serde_json::{Value, json};
use tartan_store_kube::Resource;

use crate::place::{config_maps, on_each_cluster};

#[test]
fn an_object_is_created_once_applied_read_and_deleted() {
    on_each_cluster("writes", |place| {
        let name = place.name("a");
        let (namespace, _) = name.split_once('/').unwrap();
        let metadata = json!({"name": "a", "namespace": namespace});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": "1"}});
        // A namespaced object is created under the path of its namespace.
        let here = config_maps().in_namespace(namespace);
        assert!(place.client.create(&here, &object).unwrap());
        assert!(!place.client.create(&here, &object).unwrap(), "the object already exists");
        place.apply("a", "2");
        let read: Value = place.client.get(&config_maps(), &name).unwrap().unwrap();
        assert_eq!(read["data"]["text"], "2");
        let uid = read["metadata"]["uid"].as_str().unwrap();
        assert!(!place.client.delete(&config_maps(), &name, Some("another")).unwrap());
        assert!(place.client.delete(&config_maps(), &name, Some(uid)).unwrap());
        assert!(!place.client.delete(&config_maps(), &name, None).unwrap());
        assert_eq!(place.client.get::<Value>(&config_maps(), &name).unwrap(), None);
    });
}

#[test]
fn list_is_complete_and_unknown_kind_lists_as_empty() {
    on_each_cluster("lists", |place| {
        (0..7).for_each(|number| place.apply(&format!("a{number}"), "x"));
        let (namespace, _) =
            place.name("").split_once('/').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
        let all: Vec<Value> =
            place.client.list(&config_maps().with_field("metadata.namespace", &namespace)).unwrap();
        assert!(all.len() >= 7);
        let unknown = Resource::custom("/apis/nothing.example/v1", "things");
        assert_eq!(place.client.list::<Value>(&unknown).unwrap(), Vec::<Value>::new());
    });
}

#[test]
fn error_carries_the_status_code_of_the_server() {
    on_each_cluster("errors", |place| {
        let wrong = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        let nowhere = Resource::custom("/apis/nothing.example/v1", "things");
        let error = place.client.apply(&nowhere, "a", &wrong).unwrap_err();
        assert_eq!(error.refusal().map(|refusal| refusal.code), Some(404));
    });
}

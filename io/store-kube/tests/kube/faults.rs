//! Tests of watches against a failing API server. A watch must report nothing false, and must catch up after the failure.

use std::time::{Duration, Instant};

use serde_json::json;
use tartan_store_kube::{KubeClient, KubeConfig, Resource};

use crate::place::{Seen, config_maps};
use tartan_testkit::api_server::Server;

/// The API path of the custom resources in these tests.
const API: &str = "/apis/example.org/v1";

fn start(server: &Server) -> (KubeClient, Seen) {
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let seen = Seen::start(&client, config_maps());
    (client, seen)
}

fn put(server: &Server, name: &str, text: &str) {
    server.put(&format!("/api/v1/namespaces/shop/configmaps/{name}"), json!({"data": {"text": text}}));
}

fn delete(server: &Server, name: &str) {
    server.delete(&format!("/api/v1/namespaces/shop/configmaps/{name}"));
}

/// Starts a fake API server that has ConfigMaps with these names.
fn server(names: &[&str]) -> Server {
    let server = Server::start();
    names.iter().for_each(|name| put(&server, name, "1"));
    server
}

#[test]
fn falls_back_to_pages_without_streaming_lists() {
    let server = Server::start();
    server.reject_streaming_lists();
    // Create more objects than fit on one page.
    (0..700).for_each(|number| put(&server, &format!("a{number}"), "1"));
    server.expire_pages(1);
    let (_client, mut seen) = start(&server);
    assert_eq!(seen.synced().len(), 700);
    put(&server, "a0", "2");
    seen.until(|seen| seen.all().contains(&"a0=2".into()));
    assert!(seen.failures.is_empty(), "{:?}", seen.failures);
}

#[test]
fn falls_back_to_pages_when_streaming_list_fails() {
    let server = server(&["a"]);
    server.fail_streams();
    let (_client, mut seen) = start(&server);
    assert_eq!(seen.synced(), ["a=1"]);
    put(&server, "b", "1");
    seen.until(|seen| seen.all() == ["a=1", "b=1"]);
    assert!(seen.failures.is_empty(), "{:?}", seen.failures);
}

#[test]
fn copies_of_stored_objects_are_dropped_while_extension_server_is_down() {
    let (served, storage) = ("/apis/projectcalico.org/v3", "/apis/crd.projectcalico.org/v1");
    let server = Server::start();
    server.set_calico_server(true);
    server.define(storage, "tiers");
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let [mut stored, mut unstored] = ["tiers", "profiles"].map(|kind| {
        server.define(served, kind);
        server.put(&format!("{served}/{kind}/a"), json!({"data": {"text": "1"}}));
        let mut seen = Seen::start(&client, Resource::custom(served, kind).stored_in(storage).optional());
        assert_eq!(seen.synced(), ["a=1"]);
        seen
    });
    server.set_calico_server(false);
    stored.until(|seen| seen.is_synced && seen.texts.is_empty());
    unstored.stays(Duration::from_millis(500));
    server.set_calico_server(true);
    stored.until(|seen| seen.all() == ["a=1"]);
}

#[test]
fn kind_is_not_reported_empty_while_api_server_is_unavailable() {
    let served = "/apis/projectcalico.org/v3";
    let server = Server::start();
    server.set_calico_server(false);
    server.put("/apis/apiregistration.k8s.io/v1/apiservices/v3.projectcalico.org", json!({"spec": {}}));
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let mut seen = Seen::start(&client, Resource::custom(served, "tiers").stored_in(API).optional());
    seen.until(|seen| seen.failures.iter().any(|why| why.starts_with(served)));
    assert!(!seen.is_synced);
}

#[test]
fn ended_watch_resumes_from_last_version() {
    let server = server(&["a"]);
    let (_client, mut seen) = start(&server);
    seen.synced();
    server.take_requests();
    server.end_watches();
    put(&server, "b", "1");
    seen.until(|seen| seen.all() == ["a=1", "b=1"]);
    assert!(seen.failures.is_empty(), "{:?}", seen.failures);
}

#[test]
fn relist_after_outage_reports_missed_deletions() {
    let server = server(&["a", "b", "c"]);
    let (client, mut seen) = start(&server);
    seen.synced();
    server.go_away();
    seen.until(|seen| !seen.failures.is_empty());
    assert!(!client.is_reachable());
    delete(&server, "b");
    put(&server, "c", "2");
    put(&server, "d", "1");
    // Expire the resource version from which the watch would resume.
    server.compact();
    seen.stays(Duration::from_millis(300));
    server.come_back();
    let back = Instant::now();
    seen.until(|seen| seen.is_synced && seen.all() == ["a=1", "c=2", "d=1"]);
    // Recovery includes a few backoff delays of up to one second each. They would be longer after a long outage.
    assert!(back.elapsed() < Duration::from_secs(10), "{:?}", back.elapsed());
    assert!(client.is_reachable());
}

#[test]
fn truncated_list_deletes_nothing() {
    let server = server(&["a", "b", "c"]);
    let (_client, mut seen) = start(&server);
    seen.synced();
    server.cut_lists_after(1);
    server.go_away();
    seen.until(|seen| !seen.is_synced);
    delete(&server, "c");
    server.compact();
    server.come_back();
    seen.stays(Duration::from_secs(3));
    server.clear_list_faults();
    seen.until(|seen| seen.is_synced && seen.all() == ["a=1", "b=1"]);
}

/// Forces a new list: interrupts the watch, adds an object, and expires the watch's resource version.
fn force_list(server: &Server, seen: &mut Seen) {
    server.go_away();
    seen.until(|seen| !seen.is_synced);
    put(server, "new", "1");
    server.compact();
    server.come_back();
}

#[test]
fn wrongly_empty_list_deletes_nothing() {
    for resource in [config_maps(), config_maps().with_field("metadata.namespace", "shop")] {
        let server = server(&["a", "b", "c"]);
        let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
        let mut seen = Seen::start(&client, resource);
        seen.synced();
        server.list_nothing();
        force_list(&server, &mut seen);
        seen.until(|seen| seen.failures.iter().any(|why| why.contains("3 of 3 configmaps have disappeared")));
        seen.stays(Duration::from_secs(1));
        server.clear_list_faults();
        seen.until(|seen| seen.is_synced && seen.all() == ["a=1", "b=1", "c=1", "new=1"]);
    }
}

#[test]
fn wrongly_empty_list_does_not_delete_changed_object() {
    let server = server(&["a"]);
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let mut seen = Seen::start(&client, config_maps().with_field("metadata.namespace", "shop"));
    seen.synced();
    server.list_nothing();
    server.go_away();
    seen.until(|seen| !seen.is_synced);
    put(&server, "a", "2");
    server.compact();
    server.come_back();
    seen.until(|seen| seen.failures.iter().any(|why| why.contains("1 of 1 configmaps have disappeared")));
    server.clear_list_faults();
    seen.until(|seen| seen.is_synced && seen.all() == ["a=2"]);
}

/// The object may have lost its label, or have been recreated under the same name, like a pod that moved to another node.
#[test]
fn object_that_stops_matching_selector_is_deleted() {
    for resource in [config_maps().with_label("app", "web"), config_maps().with_field("data.text", "1")] {
        let server = Server::start();
        let make = |app: &str, text: &str| {
            let object = json!({"metadata": {"labels": {"app": app}}, "data": {"text": text}});
            server.put("/api/v1/namespaces/shop/configmaps/a", object);
        };
        make("web", "1");
        let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
        let mut seen = Seen::start(&client, resource);
        assert_eq!(seen.synced(), ["a=1"]);
        server.go_away();
        seen.until(|seen| !seen.is_synced);
        delete(&server, "a");
        make("db", "2");
        server.compact();
        server.come_back();
        seen.until(|seen| seen.is_synced && seen.texts.is_empty());
    }
}

#[test]
fn stale_list_neither_deletes_nor_restores_objects() {
    let server = server(&["a", "b", "c"]);
    server.keep_old_lists();
    let (_client, mut seen) = start(&server);
    seen.synced();
    delete(&server, "a");
    put(&server, "d", "1");
    seen.until(|seen| seen.all() == ["b=1", "c=1", "d=1"]);
    force_list(&server, &mut seen);
    seen.until(|seen| seen.failures.iter().any(|why| why.contains("went back to resourceVersion")));
    seen.stays(Duration::from_secs(2));
    server.clear_list_faults();
    seen.until(|seen| seen.is_synced && seen.all() == ["b=1", "c=1", "d=1", "new=1"]);
}

#[test]
fn list_from_another_cluster_deletes_nothing() {
    let server = server(&["a", "b"]);
    let (_client, mut seen) = start(&server);
    seen.synced();
    server.delete("/api/v1/namespaces/kube-system");
    server.put("/api/v1/namespaces/kube-system", json!({}));
    delete(&server, "a");
    seen.until(|seen| seen.all() == ["b=1"]);
    force_list(&server, &mut seen);
    seen.until(|seen| seen.failures.iter().any(|why| why.contains("another cluster")));
    seen.stays(Duration::from_secs(1));
}

#[test]
fn retry_after_is_respected() {
    let server = server(&["a"]);
    server.refuse(&[(500, 0), (500, 0), (429, 2)]);
    let begin = Instant::now();
    let (_client, mut seen) = start(&server);
    assert_eq!(seen.synced(), ["a=1"]);
    assert!(begin.elapsed() >= Duration::from_secs(2));
    assert_eq!(seen.failures.len(), 2, "{:?}", seen.failures);
}

/// The kubelet renews a pod's service account token by rewriting the token file.
#[test]
fn a_renewed_token_is_read_from_its_file() {
    let server = server(&["a"]);
    server.renew_token("first");
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig_with_file())).unwrap();
    let mut seen = Seen::start(&client, config_maps());
    assert_eq!(seen.synced(), ["a=1"]);
    server.renew_token("second");
    server.end_watches();
    put(&server, "b", "1");
    seen.until(|seen| seen.is_synced && seen.all() == ["a=1", "b=1"]);
    assert!(!seen.failures.iter().any(|why| why.contains("Unauthorized")), "{:?}", seen.failures);
}

#[test]
fn objects_whose_kind_is_deleted_stay_in_force() {
    let server = Server::start();
    let things = || Resource::custom("/apis/none.example/v1", "things").or_in(API, "things");
    server.define(API, "things");
    for name in ["a", "b"] {
        server.put(&format!("{API}/things/{name}"), json!({"data": {"text": "1"}}));
    }
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let mut seen = Seen::start(&client, things());
    assert_eq!(seen.synced(), ["a=1", "b=1"]);
    // An object that is deleted individually is reported as deleted.
    server.delete(&format!("{API}/things/b"));
    seen.until(|seen| seen.all() == ["a=1"]);
    server.undefine(API, "things");
    seen.until(|seen| seen.failures.iter().any(|why| why.contains("has no things")));
    assert_eq!(seen.all(), ["a=1"]);
    // Define the kind again, and write its objects again.
    server.define(API, "things");
    server.put(&format!("{API}/things/a"), json!({"data": {"text": "2"}}));
    seen.until(|seen| seen.is_synced && seen.all() == ["a=2"]);
}

/// The CRD can be replaced so quickly that the watch never sees the kind missing.
#[test]
fn objects_of_replaced_crd_are_reported_lost_and_kept() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1";
    let server = Server::start();
    server.define(DEFINITIONS, "customresourcedefinitions");
    server.define(API, "things");
    let definition = format!("{DEFINITIONS}/customresourcedefinitions/things.example.org");
    let path = format!("{API}/things/a");
    server.put(&definition, json!({}));
    server.put(&path, json!({"data": {"text": "1"}}));
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let mut seen = Seen::start(&client, Resource::custom(API, "things"));
    assert_eq!(seen.synced(), ["a=1"]);
    server.delete(&path);
    server.delete(&definition);
    server.put(&definition, json!({}));
    seen.until(|seen| seen.lost == ["a"]);
    seen.stays(Duration::from_secs(2));
    assert_eq!(seen.all(), ["a=1"]);
    server.put(&path, json!({"data": {"text": "2"}}));
    seen.until(|seen| seen.is_synced && seen.all() == ["a=2"]);
}

#[test]
fn empty_list_after_missing_kind_hides_no_change() {
    let server = Server::start();
    server.define(API, "things");
    let path = format!("{API}/things/a");
    server.put(&path, json!({"data": {"text": "1"}}));
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let mut seen = Seen::start(&client, Resource::custom(API, "things"));
    assert_eq!(seen.synced(), ["a=1"]);
    server.go_away();
    seen.until(|seen| !seen.is_synced);
    server.put(&path, json!({"data": {"text": "2"}}));
    server.list_nothing();
    // A server that has just started has not loaded its CRDs yet, and answers 404.
    server.refuse(&[(404, 0); 3]);
    server.come_back();
    seen.until(|seen| seen.failures.iter().any(|why| why.contains("1 of 1 things have disappeared")));
    server.clear_list_faults();
    seen.until(|seen| seen.is_synced && seen.all() == ["a=2"]);
}

#[test]
fn where_an_optional_kind_is_missing_there_are_no_objects_until_it_is_defined() {
    let server = Server::start();
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    // The server answers 403, because the agent has no permission for a kind that does not exist.
    server.refuse(&[(403, 0)]);
    let mut seen = Seen::start(&client, Resource::custom(API, "things").optional());
    assert!(seen.synced().is_empty());
    server.define(API, "things");
    server.put(&format!("{API}/things/a"), json!({"data": {"text": "1"}}));
    seen.until(|seen| seen.all() == ["a=1"]);
    assert!(seen.failures.is_empty());
}

#[test]
fn missing_kinds_share_discovery_requests() {
    let server = Server::start();
    let client = KubeClient::open(&KubeConfig::File(server.kubeconfig())).unwrap();
    let kinds = ["things", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    let mut seen = kinds.map(|kind| Seen::start(&client, Resource::custom(API, kind).optional()));
    assert!(seen.iter_mut().all(|seen| seen.synced().is_empty()));
    server.define(API, "things");
    server.put(&format!("{API}/things/a"), json!({"data": {"text": "1"}}));
    seen[0].until(|seen| seen.all() == ["a=1"]);
    let looks = server.take_requests().into_iter().filter(|request| *request == format!("GET {API}"));
    let looks = looks.count();
    assert!((1..=kinds.len() / 2).contains(&looks), "{looks} for {} kinds", kinds.len());
}

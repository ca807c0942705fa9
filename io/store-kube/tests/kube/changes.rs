//! Tests of watches against a healthy API server.

use crate::place::{config_maps, on_each_cluster};

/// Kubernetes 1.20 has no streaming lists, so the list arrives in pages of 500 objects.
#[test]
fn list_longer_than_one_page_is_fully_reported() {
    on_each_cluster("pages", |place| {
        (0..520).for_each(|number| place.apply(&format!("p{number}"), "1"));
        let all = place.watch().synced();
        assert_eq!(all.iter().filter(|it| it.starts_with('p')).count(), 520);
    });
}

#[test]
fn everything_is_reported_and_then_every_change() {
    on_each_cluster("changes", |place| {
        place.apply("a", "1");
        place.apply("b", "1");
        let mut seen = place.watch();
        // Ignore the ConfigMap with CA certificates that Kubernetes adds to every namespace.
        let ours =
            |all: Vec<String>| all.into_iter().filter(|it| !it.starts_with("kube-")).collect::<Vec<_>>();
        assert_eq!(ours(seen.synced()), ["a=1", "b=1"]);
        place.apply("a", "2");
        place.apply("c", "1");
        assert!(place.client.delete(&config_maps(), &place.name("b"), None).unwrap());
        seen.until(|seen| ours(seen.all()) == ["a=2", "c=1"]);
        assert!(seen.failures.is_empty(), "{:?}", seen.failures);
    });
}

//! Tests of watches against a healthy API server.

use crate::place::{config_maps, everywhere};

/// Kubernetes 1.20 has no streaming lists, so the list arrives in pages of 500 objects.
#[test]
fn more_objects_than_a_page_has_are_all_reported() {
    everywhere("pages", |place| {
        (0..520).for_each(|number| place.apply(&format!("p{number}"), "1"));
        let all = place.watch().synced();
        assert_eq!(all.iter().filter(|it| it.starts_with('p')).count(), 520);
    });
}

#[test]
fn everything_is_reported_and_then_every_change() {
    everywhere("changes", |place| {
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

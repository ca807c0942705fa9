//! Tests reapplying the manifest with different settings.

use std::time::Duration;

use serde_json::json;
use tartan_scenarios::Probe;

use crate::common::Shared;

#[test]
fn a_rolling_update_applies_named_keys_keeps_edits_and_loses_no_packet() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("upgraded");
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    let mut probes = Vec::new();
    for (from, to) in [(&one, &two), (&two, &one)] {
        to.answer().unwrap();
        probes.extend(
            to.addresses.iter().map(|address| Probe::start(&from.netns, *address, Duration::from_millis(2))),
        );
    }
    let mut expected = cluster.network();
    cluster.edit_network(&json!({"mtu": 1400}));
    cluster.installed(&["--set", "masqueradeExempt=[198.18.0.0/15]", "--set", "mtu=1380"]);
    for outcome in probes.into_iter().map(Probe::finish) {
        assert!(outcome.sent > 1_000 && outcome.lost.is_empty(), "{outcome:?}");
    }
    (expected["masqueradeExempt"], expected["mtu"]) = (json!(["198.18.0.0/15"]), json!(1400));
    assert_eq!(cluster.network(), expected);
    let (is_healthy, message) = cluster.condition("n1", "ManifestNotApplied");
    assert!(is_healthy && message.contains(r#"'{"spec":{"mtu":1380}}'"#), "{message}");
    assert!(cluster.condition("n1", "ManifestOmitsSettings").1.contains(r#"'{"spec":{"preset":null}}'"#));
    cluster.edit_network(&json!({"mtu": 1380}));
    cluster.wait_until_healthy_cluster();
}

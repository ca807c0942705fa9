//! Tests of the default deny guide with clients that cache addresses, share them, or use a resolver outside the cluster.

use tartan_scenarios::lookups::ALLOWED_TIMEOUT;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::wait_until;

use crate::testbed::*;

#[test]
fn an_expired_lookup_stops_the_promotion_and_a_longer_grace_period_ends_the_outage() {
    let lab = open("--preset canal --set lookupGraceSeconds=1 --set lookupRenewal=false");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "brief1.allowed.test", 1);
    wait_until("the log has a late connection", 3 * ALLOWED_TIMEOUT, || {
        assert_allowed(&client, 1);
        lab.verb_for_all_nodes(&["flows", "--summary", "-o", "json"]).stdout.contains("lookup_expired")
    });
    stage_default_deny(&lab);
    let refused = lab.verb_for_all_nodes(&["policy", "promote"]);
    let reason = "default/client connected to brief1.allowed.test after its DNS lookup had expired";
    assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
    assert_allowed(&client, 1);

    lab.verb_for_all_nodes(&["policy", "promote", "--force"]).ok();
    assert!(is_denied(&client, 1, PORT));
    wait_until("status names the lookup", ALLOWED_TIMEOUT, || {
        condition(&lab, "DnsLookupExpired").is_some_and(|message| message.contains("brief1.allowed.test"))
    });
    apply(&lab, &network_with(&lab, "lookupGraceSeconds", 86_400.into()));
    assert_allowed(&client, 1);
    assert_eq!(condition(&lab, "DnsLookupExpired"), None);
}

#[test]
fn suggestions_allow_all_names_of_an_address_and_only_trusted_resolvers() {
    let lab = open("--preset canal");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "auth1.allowed.test", 1);
    look_up(&client, RESOLVER, "files1.allowed.test", 1);
    look_up(&client, UNTRUSTED, "forged1.allowed.test", 1);
    assert_allowed(&client, 1);
    let policies = stage_default_deny(&lab);
    assert_eq!(["auth1.", "files1.", "forged1."].map(|name| policies.contains(name)), [true, true, false]);
    lab.verb_for_all_nodes(&["policy", "promote"]).ok();

    add_pods(&lab, &["new@n1"]);
    look_up(&lab.netns("default_new"), RESOLVER, "auth1.allowed.test", 1);
    assert!(is_denied(&lab.netns("default_new"), 1, PORT));
    assert_eq!(lab.verb("n1", &["explain", "new", &format!("{UNTRUSTED}:53")]).code, 1);
}

#[test]
fn a_promotion_can_leave_other_drafts_and_accept_one_denial() {
    let lab = open("--preset canal");
    for pod in ["default_client", "default_other"] {
        look_up(&lab.netns(pod), RESOLVER, "h1.allowed.test", 1);
        assert_allowed(&lab.netns(pod), 1);
    }
    let tartan = |words: &str| lab.verb_for_all_nodes(&Vec::from_iter(words.split(' ')));
    for words in ["flows", "flows --summary"] {
        assert!(!tartan(words).ok().stdout.contains("h1.allowed.test"));
        assert!(tartan(&format!("{words} --names")).ok().stdout.contains("h1.allowed.test"));
    }
    let drafts = [
        ("StagedNetworkPolicy", "client", "selector: app == 'client', types: [Egress]"),
        ("StagedKubernetesNetworkPolicy", "other", "podSelector: {}, policyTypes: [Egress]"),
        ("StagedGlobalNetworkPolicy", "global", "types: [Egress]"),
    ];
    for (kind, name, spec) in drafts {
        apply(
            &lab,
            &format!(
                "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
            ),
        );
    }
    let accepting = "--deny default/client,h1.allowed.test,443/tcp --deny default/client,outside";
    for words in ["-n shop", "cleint", "client", "client --deny default/client,outside", accepting] {
        assert_eq!(tartan(&format!("policy promote {words}")).code, 1, "{words}");
    }
    tartan(&format!("policy promote -n default client {accepting}")).ok();
    assert!(is_denied(&lab.netns("default_client"), 1, PORT));
    assert_allowed(&lab.netns("default_other"), 1);
    assert!(tartan("denied --staged --since 1h").ok().stdout.contains("default/other"));
}

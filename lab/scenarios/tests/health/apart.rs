//! Tests how nodes report that no BGP session is configured between them.

use std::fs;
use std::time::Duration;

use tartan_scenarios::{Lab, wait_until};

/// Maximum time for sessions to be established, or for probes to detect that no peer answers.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies a Calico object on n1 without waiting for other nodes, and returns the command's warnings.
fn apply(lab: &Lab, kind: &str, name: &str, spec: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("object.yaml");
    let head = format!("apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}");
    fs::write(&file, format!("{{{head}, spec: {{{spec}}}}}")).expect("to write");
    lab.verb("n1", &["apply", "-f", file.to_str().expect("text")]).ok().stderr
}

/// Returns the message of a node's condition with this code, or an empty string if there is no such condition.
fn condition(lab: &Lab, node: &str, code: &str) -> String {
    let status = lab.status(node);
    let conditions = status["conditions"].as_array().expect("a list");
    let found = conditions.iter().find(|condition| condition["code"] == code);
    found.and_then(|condition| condition["message"].as_str()).unwrap_or_default().into()
}

#[test]
fn a_reflector_without_a_bgp_peer_reports_that_it_is_isolated() {
    let lab = Lab::up("t-apart", &["--preset", "calico", "--nodes", "2", "--pods", "1"]);
    wait_until("the BGP session is established", SESSION_TIMEOUT, || {
        lab.ask("n1", &["bgp", "peers"])[0]["state"] == "Established"
    });
    let told = apply(&lab, "BGPPeer", "idle", "nodeSelector: rack == 'r9', peerSelector: all()");
    assert!(
        told.contains("warning: BGPPeer idle: no effect, because no node matches `nodeSelector`"),
        "{told}"
    );
    wait_until("n1 is still healthy", SESSION_TIMEOUT, || lab.verb("n1", &["status"]).code == 0);

    let told = apply(&lab, "Node", "n1", "bgp: {routeReflectorClusterID: 244.0.0.1}");
    assert!(told.contains("warning: no BGP session with n2: this node is a route reflector"), "{told}");
    let code = "BgpSessionNotConfigured";
    wait_until("n2 names n1", SESSION_TIMEOUT, || {
        condition(&lab, "n2", code).starts_with("no BGP session with n1: ")
    });
    wait_until("n1 reports why it is isolated", SESSION_TIMEOUT, || {
        condition(&lab, "n1", "Isolated").contains("(n2): no BGP session with n2: ")
    });
    let explained = lab.verb("n1", &["explain", "p1", "p2:80", "-o", "json"]);
    assert_eq!(explained.code, 1);
    let explained = explained.json();
    let problem = explained["problem"].as_str().unwrap_or_default();
    assert!(problem.starts_with("no BGP session with n2: "), "{explained}");

    apply(&lab, "BGPPeer", "reflectors", "peerSelector: kubernetes.io/hostname == 'n1'");
    assert!(lab.full_within(SESSION_TIMEOUT).is_some(), "the added BGPPeer restores connectivity");
    assert_eq!(condition(&lab, "n1", code), "");
}

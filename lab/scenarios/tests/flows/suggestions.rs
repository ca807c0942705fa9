//! Tests `tartan policy suggest` and `tartan policy lint --unused` on the demo cluster.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, inside, wait_until};

use crate::testbed::{TIMEOUT, flows, tartan};

/// Number of distinct combinations of client, server and port in the demo, including the denied one.
const EDGES: usize = 20;

/// Brings up the demo, and waits until all its connections have occurred.
pub(crate) fn demo(options: &[&str]) -> Lab {
    let lab = Lab::up("t-demo", &[&["--demo"], options].concat());
    // A client may start before its server listens, so count only connections that were denied or received data.
    let has_occurred = |sum: &&Value| sum["verdict"] == "denied" || sum["bytes_received"].as_u64() > Some(60);
    wait_until("all connections have occurred", TIMEOUT, || {
        flows(&lab, &["--summary"]).iter().filter(has_occurred).count() == EDGES
    });
    lab
}

fn edges<'a>(flows: impl IntoIterator<Item = &'a Value>) -> BTreeSet<String> {
    let edge = |flow: &Value| {
        let (from, to) = (&flow["source"], &flow["destination"]);
        json!([from["pod"], to["workload"], to["port"], flow["verdict"], flow["bytes_received"] != 0])
            .to_string()
    };
    flows.into_iter().map(edge).collect()
}

#[test]
fn suggested_policies_keep_observed_connections_and_deny_others() {
    let lab = demo(&["--family", "dual"]);
    // The shopper has never connected to the cart, and no policy of the demo forbids it.
    let reaches = |pod: &str, server: &str, port| {
        let connects = |address| {
            TcpStream::connect_timeout(&SocketAddr::new(address, port), Duration::from_secs(1)).is_ok()
        };
        let addresses = lab.addresses(server);
        inside(&lab.netns(pod), || addresses.into_iter().map(connects).collect::<Vec<_>>())
    };
    let suggestion = tartan(&lab, &["policy", "suggest", "--since", "1h"]).ok();
    assert!(
        suggestion.stdout.starts_with("# Suggested from the flow log of n1, n2, n3 from 20"),
        "{suggestion:?}"
    );
    assert!(
        suggestion.stderr.contains("the 11 policies allow 19 of 19") && suggestion.stderr.contains("plan: "),
        "{}",
        suggestion.stderr
    );
    assert!(
        !suggestion.stdout.contains("ipBlock")
            && suggestion.stdout.contains("- api.bank.example")
            && suggestion.stderr.matches("warning").count() == 1
            && suggestion.stderr.contains("less than --since"),
        "{suggestion:?}"
    );
    let mut before = edges(&flows(&lab, &[]));
    before.retain(|edge| edge.contains("denied") || edge.contains("true"));
    assert_eq!(reaches("shop_shopper-1", "shop/cart-1", 7070), [true; 2]);

    apply(&lab, &suggestion.stdout);
    let applied = Instant::now();
    let since_applied = || {
        let all = flows(&lab, &["--since", &format!("{}ms", applied.elapsed().as_millis())]);
        // Earlier DNS lookups are still open, but no policy was applied to them, so leave them out.
        edges(all.iter().filter(|flow| !flow["policy"].is_null()))
    };
    wait_until("every observed connection works again", TIMEOUT, || since_applied().is_superset(&before));
    let denied = |edges: BTreeSet<String>| {
        edges.into_iter().filter(|edge| edge.contains("denied")).collect::<Vec<_>>()
    };
    assert_eq!(denied(since_applied()), denied(before));
    assert_eq!(reaches("shop_shopper-1", "shop/cart-1", 7070), [false; 2], "another server");
    assert_eq!(reaches("shop_frontend-1", "shop/cart-1", 80), [false; 2], "another port");
    assert_eq!(reaches("shop_frontend-1", "shop/cart-1", 7070), [true; 2]);
    // The gateway's rule for DNS over TCP has matched no connection, but large answers need it.
    let unused = tartan(&lab, &["policy", "lint", "--unused"]).stdout;
    assert!(unused.contains("redis") && !unused.contains("gateway-observed-names"), "{unused}");

    // A Calico policy of a workload that uses no DNS names is left over from an earlier suggestion.
    let earlier = suggestion.stdout.split("---\n").find(|it| it.contains("gateway-observed-names")).unwrap();
    apply(&lab, &earlier.replace("gateway", "ledger"));
    let again = tartan(&lab, &["policy", "suggest", "-n", "payments"]).ok().stderr;
    assert!(
        again.contains("payments/ledger-observed-names still allows") && !again.contains("gateway"),
        "{again}"
    );
}

#[test]
fn unused_rules_are_listed_and_unread_nodes_get_no_policies() {
    let lab = demo(&[]);
    let unused = tartan(&lab, &["policy", "lint", "--unused", "-o", "json"]);
    let found: Vec<Value> = unused
        .json()
        .as_array()
        .unwrap()
        .iter()
        .map(|row| json!([row["code"], row["rule"]["name"], row["rule"]["index"]]))
        .collect();
    assert_eq!((unused.code, found), (1, vec![json!(["RuleUnused", "redis", 1])]));
    let names = |run: tartan_scenarios::Run| {
        run.json().as_array().unwrap().iter().map(|it| it["metadata"]["name"].clone()).collect::<Value>()
    };
    let suggest = || tartan(&lab, &["policy", "suggest", "-n", "payments", "-o", "json"]);
    assert_eq!(
        names(suggest().ok()),
        json!(["gateway-observed-names", "gateway-observed", "ledger-observed"])
    );
    // The ledger is on n3.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    let partial = suggest();
    assert!(partial.code == 3 && partial.stderr.contains("payments/ledger gets no policy"), "{partial:?}");
    assert_eq!(names(partial), json!(["gateway-observed-names", "gateway-observed"]));
    // One node's log cannot show that a rule is unused on the others.
    let unknown = tartan(&lab, &["--node", "n1", "policy", "lint", "--unused", "-o", "json"]);
    assert_eq!((unknown.code, unknown.json()), (3, json!([])), "{unknown:?}");
    assert_eq!(tartan(&lab, &["lab", "up", "--demo", "--preset", "flannel"]).code, 2);
}

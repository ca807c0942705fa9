//! Tests the migration of the demo cluster from no policies to default deny.

use std::io::Read;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Run, inside, wait_until};

use crate::suggestions::demo;
use crate::testbed::{TIMEOUT, flows, tartan, wait_until_active};

/// Starts a pod in the namespace `shop` on `n1`.
fn add_pod(lab: &Lab, name: &str, labels: &[&str]) {
    lab.lab(&[&["pod", "add", name, "-n", "shop", "--node", "n1"], labels].concat()).ok();
}

fn connects(lab: &Lab, pod: &str, server: &str, port: u16) -> bool {
    let server = SocketAddr::new(lab.addresses(server)[0], port);
    inside(&lab.netns(&format!("shop_{pod}")), || {
        TcpStream::connect_timeout(&server, Duration::from_secs(1)).is_ok()
    })
}

/// Returns the demo lab without policies. A short-lived pod has connected once and been removed, and then all agents have
/// restarted.
fn observed_shop() -> Lab {
    let lab = demo(&[]);
    assert_eq!(tartan(&lab, &["get", "netpol", "-A", "-o", "json"]).json().as_array().unwrap().len(), 3);
    tartan(&lab, &["delete", "netpol", "--all", "-A"]).ok();
    wait_until("the denied client works", TIMEOUT, || {
        let sums = flows(&lab, &["--summary", "--workload", "recommender", "--port", "5432"]);
        sums.iter().any(|sum| sum["verdict"] == "allowed")
    });
    tartan(&lab, &["explain", "shop/recommender", "platform/postgres:5432"]).ok();
    assert!(
        tartan(&lab, &["flows", "--pod", "frontend"])
            .ok()
            .stderr
            .contains("did you mean --workload frontend?")
    );
    add_pod(&lab, "backup-1", &["-l", "app=backup"]);
    add_pod(&lab, "idle", &["-l", "app=idle"]);
    assert!(connects(&lab, "backup-1", "platform/postgres-1", 5432));
    lab.lab(&["pod", "rm", "shop/backup-1"]).ok();
    for node in ["n1", "n2", "n3"] {
        ["add", "rm"].into_iter().for_each(|verb| drop(lab.lab(&["fault", verb, "stop", node]).ok()));
        wait_until_active(&lab, node);
    }
    lab
}

/// Replaces the first `old` in the policy with this name.
fn with_mistake(policies: &str, policy: &str, old: &str, new: &str) -> String {
    let (before, rest) = policies.split_once(&format!("name: {policy}\n")).unwrap();
    assert!(rest.split("---").next().unwrap().contains(old), "{policy} has no {old}: {policies}");
    format!("{before}name: {policy}\n{}", rest.replacen(old, new, 1))
}

fn plan(lab: &Lab, policies: &str, flags: &[&str]) -> Run {
    let file = lab.file("n1", "policies.yaml");
    std::fs::write(&file, policies).unwrap();
    lab.verb("n1", &[&["plan", "-f", file.to_str().unwrap()], flags].concat())
}

/// Runs `change` while the gateway keeps calling a server that needs a rule by DNS name, and one that needs a rule by label.
fn with_busy_gateway(lab: &Lab, change: impl FnOnce() + Send) {
    let bank = SocketAddr::from(([192, 0, 2, 2], 443));
    let ledger = SocketAddr::new(lab.addresses("payments/ledger-1")[0], 9000);
    std::thread::scope(|scope| {
        let change = scope.spawn(change);
        inside(&lab.netns("payments_gateway-1"), || {
            for server in [bank, ledger].iter().cycle().take_while(|_| !change.is_finished()) {
                let mut stream = TcpStream::connect_timeout(server, TIMEOUT).unwrap();
                stream.set_read_timeout(Some(TIMEOUT)).unwrap();
                stream.shutdown(Shutdown::Write).unwrap();
                stream.read_to_end(&mut Vec::new()).unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
    });
}

#[track_caller]
fn assert_names_first(run: &Run, pair: [&str; 2]) {
    let has_pair = |line: &str| line.split_whitespace().take(2).eq(pair);
    assert!(run.stdout.lines().take(5).any(has_pair), "{pair:?}: {run:?}");
}

#[test]
fn planted_mistakes_are_found_in_observed_traffic() {
    let lab = observed_shop();
    let suggestion = tartan(&lab, &["policy", "suggest", "--default-deny"]).ok();
    for remark in ["had no traffic: shop/idle", "rare connections may be missing"] {
        assert!(suggestion.stderr.contains(remark), "{}", suggestion.stderr);
    }
    let policies = suggestion.stdout;
    let correct = plan(&lab, &policies, &["--check-observed"]).ok();
    assert!(
        correct.stdout.starts_with("no observed traffic") && correct.stdout.lines().count() < 10,
        "{correct:?}"
    );
    assert!(plan(&lab, &policies, &[]).ok().stdout.starts_with("connections that would be denied"));
    // Nodes get policies one at a time, so each of the gateway's two policies must be safe without the other.
    let of_gateway =
        Vec::from_iter(policies.split("---\n").filter(|it| it.contains("name: gateway-observed")));
    let codes = of_gateway.iter().map(|policy| plan(&lab, policy, &["--check-observed"]).code);
    assert_eq!(Vec::from_iter(codes), [0, 0], "{of_gateway:?}");
    let job_rule = policies.split("    # ").find(|rule| rule.starts_with("shop/backup\n")).unwrap();
    for (policy, old, new, pair) in [
        ("redis-observed", "6379", "6397", ["shop/cart", "platform/redis"]),
        ("ledger-observed", "app: gateway", "app: gatewy", ["payments/gateway", "payments/ledger"]),
        ("gateway-observed", "name: shop", "name: shops", ["shop/checkout", "payments/gateway"]),
        ("postgres-observed", &format!("    # {job_rule}"), "", ["shop/backup", "platform/postgres"]),
    ] {
        let wrong = with_mistake(&policies, policy, old, new);
        let found = plan(&lab, &wrong, &["--check-observed"]);
        assert_eq!(found.code, 1, "{found:?}");
        assert_names_first(&found, pair);
        assert_names_first(&plan(&lab, &wrong, &[]).ok(), pair);
        assert_eq!(plan(&lab, &wrong, &["-o", "json"]).json()["observed"].as_array().unwrap().len(), 1);
    }
    // A check that could not read a node must not pass.
    lab.lab(&["fault", "add", "kill", "n3"]).ok();
    assert_eq!(plan(&lab, &policies, &["--check-observed"]).code, 3);
}

#[test]
fn the_shop_reaches_default_deny_without_a_failed_connection() {
    let lab = observed_shop();
    let start = Instant::now();
    let staged = tartan(&lab, &["policy", "suggest", "--default-deny", "--staged"]).ok().stdout;
    let wrong = with_mistake(&staged, "redis-observed", "6379", "6397");
    assert_eq!(plan(&lab, &wrong, &["--check-observed"]).code, 1, "staged policies count as enforced");
    apply(&lab, &wrong);
    assert_names_first(&tartan(&lab, &["denied", "--staged"]).ok(), ["shop/cart", "platform/redis"]);
    for form in [["--staged", "--summary"], ["--staged", "--last=1"]] {
        let found = flows(&lab, &form);
        let brief =
            |row: &Value| json!([row["destination"]["workload"], row["verdict"], row["staged_verdict"]]);
        assert_eq!(found.iter().map(brief).collect::<Value>(), json!([["redis", "allowed", "denied"]]));
    }
    assert_eq!(tartan(&lab, &["policy", "promote"]).code, 1);
    assert_eq!(tartan(&lab, &["get", "netpol", "-o", "json"]).json(), json!([]));

    apply(&lab, &staged);
    assert!(!tartan(&lab, &["denied", "--staged"]).ok().stdout.contains("observed traffic"));
    with_busy_gateway(&lab, || {
        assert!(tartan(&lab, &["policy", "promote"]).ok().stdout.ends_with("shop/default-deny enforced\n"));
    });
    assert_eq!(tartan(&lab, &["get", "sknp", "-o", "json"]).json(), json!([]));
    // A connection is reported as unanswered only after three seconds.
    std::thread::sleep(Duration::from_secs(4));
    let recent = flows(&lab, &["--since", &format!("{}ms", start.elapsed().as_millis())]);
    let is_enforced = |flow: &&Value| flow["policy"].as_str().is_some_and(|it| it.ends_with("-observed"));
    assert!(recent.iter().filter(is_enforced).count() > 20);
    let has_failed = |flow: &&Value| {
        flow["start"].as_str() > Some(written_at(&staged))
            && (flow["verdict"] == "denied"
                || ["refused", "unanswered"].iter().any(|it| flow["outcome"] == *it))
    };
    assert_eq!(recent.iter().find(has_failed), None);

    // A new workload is isolated, until `policy suggest --allow-denied` allows the connections that it has attempted.
    add_pod(&lab, "search", &[]);
    let attempts = || {
        [("shop/catalog-1", 3550), ("platform/redis-1", 6379)]
            .map(|(pod, port)| connects(&lab, "search", pod, port))
    };
    assert_eq!(attempts(), [false; 2]);
    assert!(tartan(&lab, &["policy", "suggest"]).stderr.contains("denied connections: shop/search"));
    apply(&lab, &tartan(&lab, &["policy", "suggest", "--workload", "search", "--allow-denied"]).ok().stdout);
    assert_eq!(attempts(), [true; 2]);
    assert!(
        !connects(&lab, "search", "shop/cart-1", 7070) && !connects(&lab, "idle", "shop/catalog-1", 3550)
    );
}

/// Returns the time at which a suggestion was written.
fn written_at(suggestion: &str) -> &str {
    suggestion.split_once(" to ").unwrap().1.split('Z').next().unwrap()
}

//! Tests that `explain`, `flows`, `plan` and `policy suggest` identify servers by DNS name.

use serde_json::Value;
use tartan_model::Family;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, server_address};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, wait_until};

use crate::testbed::*;

fn explain(lab: &Lab, server: &str) -> [String; 2] {
    let explained = lab.verb("n1", &["explain", "client", &format!("{server}:{PORT}"), "-o", "json"]).json();
    println!("{}", lab.verb("n1", &["explain", "client", &format!("{server}:{PORT}")]).stdout);
    ["verdict", "lookup"].map(|key| explained[key].as_str().unwrap_or_default().to_owned())
}

#[test]
fn explain_gives_the_reason() {
    let lab = up("--preset canal");
    let (client, address) =
        (lab.netns("default_client"), |number| server_address(Family::Ipv4, number).to_string());
    look_up(&client, RESOLVER, "h1.allowed.test", 1);
    look_up(&client, RESOLVER, "h2.other.test", 2);
    look_up(&client, UNTRUSTED, "h3.allowed.test", 3);
    let cases = [
        (address(1), "allow", "resolved"),
        ("h1.allowed.test".into(), "allow", "resolved"),
        ("H1.Allowed.test.".into(), "allow", "resolved"),
        (address(2), "deny", "other-name"),
        ("h2.other.test".into(), "deny", "other-name"),
        (address(3), "deny", "untrusted-resolver"),
        ("h3.allowed.test".into(), "deny", "untrusted-resolver"),
        (address(4), "deny", "never-resolved"),
        ("h4.allowed.test".into(), "allow", "never-resolved"),
        ("h4.other.test".into(), "deny", "never-resolved"),
    ];
    for (server, verdict, lookup) in cases {
        assert_eq!(explain(&lab, &server), [verdict, lookup], "{server}");
    }
}

#[test]
fn observed_names_become_rules() {
    let lab = open("--preset canal");
    let client = lab.netns("default_client");
    let streams = [("alias1.shop.test", 1), ("h2.bank.test", 2)].map(|(name, number)| {
        look_up(&client, RESOLVER, name, number);
        assert_allowed(&client, number)
    });
    let names = || {
        let lines = lab.verb("n1", &["flows", "-o", "json"]).ok().stdout;
        let name =
            |line: &str| line.parse::<Value>().unwrap()["destination"]["name"].as_str().map(str::to_owned);
        lines.lines().filter_map(name).collect::<std::collections::BTreeSet<_>>()
    };
    wait_until("the flow log has both names", ALLOWED_TIMEOUT, || {
        names().iter().eq(["alias1.shop.test", "h2.bank.test"])
    });
    let file = lab.file("n1", "policy.yaml");
    let plan = |text: &str| {
        std::fs::write(&file, text).unwrap();
        lab.verb("n1", &["plan", "--check-observed", "-f", file.to_str().unwrap()])
    };
    let too_narrow = plan(&policy(&["*.cdn.test"]));
    assert_eq!(too_narrow.code, 1, "{}", too_narrow.stdout);
    assert!(
        too_narrow.stdout.contains("h2.bank.test") && !too_narrow.stdout.contains("shop.test"),
        "{}",
        too_narrow.stdout
    );
    let suggested = lab.verb("n1", &["policy", "suggest", "--default-deny"]).ok().stdout;
    println!("{suggested}");
    assert!(suggested.contains("- alias1.shop.test") && !suggested.contains("198.18."), "{suggested}");
    plan(&suggested).ok();
    apply(&lab, &suggested);
    assert!(streams.iter().all(|stream| echoes(stream, ALLOWED_TIMEOUT)));
    look_up(&client, RESOLVER, "h3.bank.test", 3);
    assert!(is_denied(&client, 3, PORT));
    assert_allowed(&client, 2);
    wait_until("the denial has a name", ALLOWED_TIMEOUT, || names().contains("h3.bank.test"));
}

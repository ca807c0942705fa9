//! Tests the page of `tartan ui` while a policy denies traffic, on a laptop's screen and on a phone's.

use std::net::{SocketAddr, TcpStream};

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, DENIED_TIMEOUT, RESOLVER, Stub, only_names, serve_echo};
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, inside};

use crate::browser::{Browser, Ui};
use crate::page::{assert_no_overlap, screenshot};

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: edge},
  spec: {type: NodePort, selector: {app: edge}, ports: [{port: 80, nodePort: 30080}]}}";

#[track_caller]
fn assert_on_screen(browser: &mut Browser, selector: &str) {
    let hidden = format!(
        "all('{selector}').filter((it) => it.getBoundingClientRect().bottom > innerHeight || it.getBoundingClientRect().right > innerWidth)
           .map((it) => it.textContent)"
    );
    assert_eq!(browser.eval(&hidden), json!([]));
}

/// Returns a policy for `edge` in which the rule by name follows several unrelated rules.
fn policy(names: &[&str]) -> String {
    let mut policy = only_names("edge", names);
    for app in ["db", "cache", "queue"] {
        let rule = json!({"action": "Allow", "destination": {"selector": format!("app == '{app}'")}});
        policy["spec"]["egress"].as_array_mut().unwrap().insert(0, rule);
    }
    policy.to_string()
}

#[test]
fn current_denials_and_their_cause_come_first() {
    let options = format!("--preset canal --nodes 2 --pods 0 --set trustedResolvers=[{RESOLVER}]");
    let lab = Lab::up("t-incident", &Vec::from_iter(options.split(' ')));
    lab.serve_outside_names();
    serve_echo(&lab.netns("outside"), 80);
    add_pods(&lab, &["edge@n2"]);
    apply(&lab, SERVICE);
    let connect = |from: &str, to: SocketAddr, works: bool| {
        let timeout = if works { ALLOWED_TIMEOUT } else { DENIED_TIMEOUT };
        assert_eq!(
            inside(&lab.netns(from), || TcpStream::connect_timeout(&to, timeout).is_ok()),
            works,
            "{to}"
        );
    };
    let visit = |name: &str, works: bool| {
        let found = inside(&lab.netns("default_edge"), || {
            Stub::udp(RESOLVER, ALLOWED_TIMEOUT).resolve(name, Family::Ipv4)
        });
        connect("default_edge", (found.unwrap()[0], 80).into(), works);
    };
    connect("outside", "172.30.0.1:30080".parse().unwrap(), true);
    let ui = Ui::start(&["--lab", lab.name()]);
    let mut browser = Browser::start();
    browser.resize(1280, 720);
    browser.open(&ui.url);
    browser.wait_for("all('.box').length");
    assert_eq!(browser.eval("texts('.box .name').sort()"), json!(["edge", "outside"]));

    apply(&lab, &policy(&["*.pay.test"]));
    (1..=4).for_each(|number| visit(&format!("h{number}.pay.test"), true));
    (0..5).for_each(|_| visit("h5.mail.test", false));
    apply(&lab, &policy(&["*.pay.test", "*.mail.test"]));
    visit("h5.mail.test", true);
    visit("h6.bank.test", false);
    connect("default_edge", (RESOLVER, 853).into(), false);
    browser.wait_for(
        "all('.item').length === 3 && all('.item.ended').length === 1 && all('.edge.ended').length === 1",
    );
    screenshot(&mut browser, "incident");
    assert_eq!(
        browser.eval("texts('.item .ends :last-child')"),
        json!(["→ h6.bank.test", "→ 192.0.2.2", "→ h5.mail.test"])
    );
    assert_eq!(
        browser.eval("texts('.change').map((text) => text.split(' ').at(-1))"),
        json!(["changed", "created"])
    );
    assert_eq!(browser.eval("all('.bar:not(.empty)').length > 0 && all('.mark').length === 2"), true);
    assert_on_screen(&mut browser, ".box, .key, .item");
    assert_no_overlap(&mut browser);

    browser.click(".item");
    browser.wait_for("all('.reason').length");
    screenshot(&mut browser, "incident-why");
    assert_eq!(browser.eval("texts('.mismatch').map((text) => text.includes('*.pay.test'))"), json!([true]));
    assert_on_screen(&mut browser, ".mismatch");

    browser.resize(390, 844);
    browser.open(&ui.url);
    browser.wait_for("all('.item').length === 3");
    screenshot(&mut browser, "incident-phone");
    assert_on_screen(&mut browser, "header > *, .item");
    assert_eq!(browser.eval("document.documentElement.scrollWidth <= innerWidth"), true);
    assert_eq!(browser.errors, [""; 0]);
}

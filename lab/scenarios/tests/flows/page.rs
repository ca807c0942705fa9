//! Tests the web page of `tartan ui` in Chromium.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::explain::Verdict;
use tartan_model::Family;
use tartan_scenarios::figures::promised;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, DENIED_TIMEOUT, RESOLVER, Stub, only_names};
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, inside, run, wait_until};

use crate::browser::{Browser, Ui};
use crate::mock_agent::{
    MockAgent, add_connection, add_workload, empty_report, large_cluster, large_namespace,
};
use crate::suggestions::demo;

const BOXES: &str = "texts('.box .name').sort()";
const POSITIONS: &str =
    "Object.fromEntries(all('.box').map((box) => [box.title, [box.offsetLeft, box.offsetTop]]))";

/// Asserts that no name, title or sign on the map covers another label.
#[track_caller]
pub(crate) fn assert_no_overlap(browser: &mut Browser) {
    let overlapping = browser.eval(
        "all('#map :is(.name, .subtitle, .title, .stop)').map((label) => [label, label.getBoundingClientRect()])
           .flatMap(([label, a], index, labels) => labels.slice(index + 1)
             .filter(([, b]) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 1)
             .map(([other]) => [label.parentNode.textContent, other.parentNode.textContent]))",
    );
    assert_eq!(overlapping, json!([]));
}

#[test]
fn the_demo_can_be_explored_with_mouse_and_keyboard() {
    let lab = demo(&[]);
    let (ui, mut browser) = (Ui::start(&["--lab", lab.name()]), Browser::start());
    browser.open(&ui.url);
    browser.wait_for("all('.box').length === 11 && all('#flows tbody tr').length > 5");
    assert_eq!(
        browser.eval("texts('.frame .title').sort()"),
        json!(["External servers", "payments", "platform", "shop"])
    );
    assert_eq!(browser.eval("[all('.edge.allowed').length, all('.edge.denied').length]"), json!([11, 1]));
    assert_no_overlap(&mut browser);

    // Clicking a denied edge shows the rule, the label that did not match, and a policy that would allow the connection.
    browser.click(".edge.denied .stop");
    browser.wait_for("all('#details pre').length");
    let [reason, mismatch, policy] =
        [".reason", ".mismatch", "pre"].map(|it| browser.eval(&format!("texts('#details {it}')[0]")));
    assert!(reason.to_string().contains("NetworkPolicy platform/postgres"), "{reason}");
    assert!(
        mismatch.to_string().contains("db-access=granted")
            && mismatch.to_string().contains("db-access=requested"),
        "{mismatch}"
    );
    browser.wait_for("all('#flows tr.denied').length && !all('#flows tr.allowed').length");
    browser.press("Escape");
    browser.wait_for("!all('#details pre').length");
    browser.eval("all('#rearrange')[0].focus()");
    while browser.eval("document.activeElement.matches('.edge.denied')") == false {
        browser.press("Tab");
        assert_eq!(browser.eval("document.activeElement.matches('#map *')"), true);
    }
    browser.press("Enter");
    browser.wait_for("all('#details pre').length");

    // Filters apply to the map and to the table, and survive a reload.
    browser.click("[name=denied]");
    let only_denied = format!(
        "{BOXES}.join() === 'postgres,recommender' && all('#flows tr.denied').length && !all('#flows tr.allowed').length"
    );
    browser.wait_for(&only_denied);
    let url = browser.eval("location.href");
    browser.open(&ui.url);
    browser.wait_for("all('.box').length === 11");
    browser.open(url.as_str().unwrap());
    browser
        .wait_for(&format!("{only_denied} && all('[name=denied]')[0].checked && all('#details pre').length"));
    browser.click("#clear");
    browser.click("[data-namespace=payments]");
    browser.wait_for(&format!("{BOXES}.join() === 'api.bank.example,checkout,gateway,ledger,postgres' && location.search.includes('namespace=payments')"));
    browser.click("#clear");
    ["/", "c", "a", "r", "t"].into_iter().for_each(|key| browser.press(key));
    browser.wait_for(&format!("{BOXES}.join() === 'cart,frontend,redis' && texts('#flows tbody tr').every((row) => row.includes('cart'))"));
    browser.click("[name=dns]");
    browser.wait_for(&format!(
        "{BOXES}.includes('dns') && texts('#flows tbody tr').some((row) => row.includes('53/udp'))"
    ));
    ["/", "x", "y"].into_iter().for_each(|key| browser.press(key));
    browser.wait_for("texts('#map')[0].includes('No connection matches')");

    apply(&lab, policy.as_str().unwrap());
    lab.verb("n1", &["explain", "shop/recommender-1", "platform/postgres-1:5432"]).ok();

    browser.open(&ui.url);
    browser.wait_for("all('.box').length");
    browser.click("[data-view=nodes]");
    browser.wait_for("texts('.node .chip').filter((text) => text === 'reachable').length === 6 && texts('.node td').includes('vxlan')");
    lab.lab(&["fault", "add", "kill", "n2"]).ok();
    browser.wait_for("texts('.node summary')[0].startsWith('n2no answer')");
    browser.click("[data-view=traffic]");
    browser.wait_for("texts('#notices')[0].includes('Node n2 does not answer') && all('.box').length >= 10");

    let origin = ui.url.split_once("/?").unwrap().0.to_owned();
    assert_eq!(browser.requests.iter().find(|url| !url.starts_with(&origin)), None);
    drop(ui);
    browser.wait_for("texts('#state')[0] === 'Disconnected' && texts('#notices')[0].includes('out of date')");
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn requests_need_the_token_and_a_loopback_host() {
    let agent = MockAgent::start(empty_report());
    let ui = Ui::start(&["--socket", &agent.socket()]);
    let (host, token) = ui.url.strip_prefix("http://").and_then(|rest| rest.split_once("/?token=")).unwrap();
    let status = |request: &str, headers: &str| {
        let mut stream = TcpStream::connect(host).unwrap();
        let body = if request.starts_with("POST") { "Content-Length: 2\r\n\r\n{}" } else { "\r\n" };
        stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n{body}").as_bytes()).unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        String::from_utf8_lossy(&start[9..]).into_owned()
    };
    let own = format!("Host: {host}\r\nOrigin: http://{host}");
    for request in
        [format!("GET /?token={token}"), format!("GET /{token}/main.js"), format!("POST /{token}/traffic")]
    {
        assert_eq!(status(&request, &own), "200", "{request}");
        for wrong in ["", &token[1..], &"0".repeat(token.len())] {
            assert_eq!(status(&request.replace(token, wrong), &own), "403", "{request} with {wrong:?}");
        }
        for headers in [
            "Host: example.com".into(),
            format!("Host: {host}\r\nOrigin: http://example.com"),
            "Accept: */*".into(),
        ] {
            assert_eq!(status(&request, &headers), "403", "{request} with {headers}");
        }
    }
    assert_eq!(status(&format!("GET /{token}/../Cargo.toml"), &own), "404");
    assert_eq!(status(&format!("PUT /{token}/traffic"), &own), "405");
    for address in ["0.0.0.0:8080", host] {
        assert_eq!(run("tartan", ["ui", "--no-open", "--listen", address]).code, 2, "{address}");
    }
    let mut browser = Browser::start();
    browser.open(&format!("http://{host}/"));
    browser.wait_for("document.body?.innerText.includes('the token is missing')");
}

#[test]
fn markup_in_names_stays_text_and_boxes_stay_in_place() {
    const MARKUP: &str = "<img src=x onerror=alert(1)>";
    let agent = MockAgent::start(empty_report());
    let (ui, mut browser) = (Ui::start(&["--socket", &agent.socket()]), Browser::start());
    browser.open(&ui.url);
    browser.wait_for("texts('#map')[0]?.includes('No connections in this period')");
    let connect = |names: [(&str, &str); 2], verdict| {
        let mut report = agent.report.lock().unwrap();
        let parties = names.map(|(namespace, name)| add_workload(&mut report, namespace, name));
        add_connection(&mut report, parties, 80, verdict);
    };
    connect([("<b>shop", MARKUP), ("data", "db")], Verdict::Deny);
    browser.click(".edge.denied .stop");
    browser.wait_for("texts('#details')[0].includes('<b>not</b> supported')");
    for (selector, text) in [
        (".box", MARKUP),
        (".title", "<b>shop"),
        ("option", "<b>shop"),
        (".labels", &format!("app={MARKUP}")),
        ("td", &format!("{MARKUP}-0")),
    ] {
        assert_eq!(
            browser.eval(&format!("texts({selector:?}).some((text) => text.includes({text:?}))")),
            true,
            "{selector}"
        );
    }
    assert_eq!(browser.eval("all('main img, main b').length"), 0);

    let before = browser.eval(POSITIONS);
    connect([("data", "backup"), ("data", "db")], Verdict::Allow);
    connect([("accounts", "api"), ("data", "archive")], Verdict::Allow);
    browser.wait_for("all('.box').length === 5");
    let after = browser.eval(POSITIONS);
    assert!(
        before.as_object().unwrap().iter().all(|(name, position)| after[name] == *position),
        "{before} became {after}"
    );
    assert_no_overlap(&mut browser);

    let background = |browser: &mut Browser| browser.eval("getComputedStyle(document.body).backgroundColor");
    let light = background(&mut browser);
    browser.click("#theme");
    assert_ne!(background(&mut browser), light);
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn many_namespaces_collapse_and_open_without_overlapping_labels() {
    let agent = MockAgent::start(large_cluster());
    let (ui, mut browser) = (Ui::start(&["--socket", &agent.socket()]), Browser::start());
    for width in [1280, 1920] {
        browser.resize(width, 1000);
        browser.open(&ui.url);
        browser.wait_for("all('.box.collapsed').length === 50 && all('.edge.denied').length === 5");
        assert_no_overlap(&mut browser);
        browser.click("[data-namespace=alerts]");
        browser.wait_for("all('.box:not(.collapsed)').length >= 10");
        assert_no_overlap(&mut browser);
        assert_eq!(browser.eval("all('#map')[0].scrollWidth - all('#map')[0].clientWidth"), Value::from(0));
    }
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn a_database_that_refuses_or_ignores_connections_shows_within_ten_seconds() {
    let lab = demo(&[]);
    let (ui, mut browser) = (Ui::start(&["--lab", lab.name()]), Browser::start());
    browser.resize(1440, 900);
    browser.open(&ui.url);
    browser.wait_for("all('.box').length === 11");
    for (pod, port, action, shown, clients) in [
        ("platform/postgres-1", 5432, "reject with tcp reset", "postgres5432 refused", 2),
        ("platform/redis-1", 6379, "drop", "redis6379 no answer", 1),
    ] {
        let rule = format!(
            "table inet outage {{ chain input {{ type filter hook input priority 0; tcp dport {port} {action}; }}; }}"
        );
        lab.in_pod(pod, &["nft", &rule]);
        let start = Instant::now();
        browser.wait_for(&format!(
            "texts('.box.failing').includes('{shown}') && texts('.edge.failing').filter((it) => it.includes('{port}')).length === {clients} \
             && texts('#details .item').filter((it) => it.includes('{port}') && it.includes('failed')).length === {clients}"
        ));
        promised(&format!("the page shows `{shown}`"), start.elapsed(), Duration::from_secs(10));
    }
    screenshot(&mut browser, "outage");
    assert_eq!(browser.errors, [""; 0]);
}

/// Writes a screenshot to `target/screenshots`, for review.
pub(crate) fn screenshot(browser: &mut Browser, name: &str) {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("screenshots");
    std::fs::create_dir_all(&directory).unwrap();
    browser.move_mouse_away();
    browser.screenshot(&directory.join(format!("{name}.png")));
}

#[test]
fn a_namespace_of_45_workloads_fits_the_window_and_can_be_narrowed() {
    const FITS: &str = "all('.box').every((box) => box.getBoundingClientRect().bottom <= innerHeight) \
                        && all('#map')[0].scrollWidth <= all('#map')[0].clientWidth";
    const CUT_NAMES: &str = "all('.box .name').filter((it) => it.scrollWidth > it.clientWidth || it.scrollHeight > it.clientHeight + 1).map((it) => it.textContent)";
    let agent = MockAgent::start(large_namespace());
    let (ui, mut browser) = (Ui::start(&["--socket", &agent.socket()]), Browser::start());
    browser.resize(1440, 900);
    browser.open(&ui.url);
    // DejaVu Sans is the widest of the usual fonts.
    for font in ["DejaVu Sans", ""] {
        browser.wait_for("all('.box').length === 45 && texts('#map-note')[0].includes('prometheus')");
        browser.eval(&format!("document.body.style.fontFamily = '{font}'"));
        browser.click("#rearrange");
        screenshot(&mut browser, &format!("namespace{font}"));
        assert_eq!([browser.eval(FITS), browser.eval(CUT_NAMES)], [json!(true), json!([])], "{font}");
        assert_no_overlap(&mut browser);
    }
    assert_eq!(
        browser.eval("new Set(all('.line').map((line) => line.getAttribute('stroke-width'))).size > 10"),
        true
    );
    browser.click("[data-zoom='1.25']");
    assert_eq!(browser.eval(FITS), false);
    browser.click("[data-zoom=fit]");
    browser.click("[name=monitoring]");
    browser.wait_for(&format!("all('.box').length === 46 && {FITS}"));
    ["/", "-", "m", "o", "n", "i", "t", "o", "r", "i", "n", "g"]
        .into_iter()
        .for_each(|key| browser.press(key));
    browser.wait_for(&format!("!{BOXES}.includes('prometheus') && all('.box').length === 44"));
    browser.click("#clear");
    browser.wait_for("all('.box').length === 45");
    browser.click("[title='shop/admin']");
    browser.wait_for(&format!("{BOXES}.join() === 'admin,alerts,audit,billing,catalog,prometheus'"));
    screenshot(&mut browser, "neighbors");
    browser.press("Escape");
    browser.wait_for("all('.box').length === 45");

    for (index, party) in agent.report.lock().unwrap().parties.iter_mut().enumerate().take(45) {
        let labels =
            [("project", ["blog", "store"][index % 2].into()), ("service", party.labels["app"].clone())];
        party.labels.extend(labels.map(|(key, value)| (format!("com.docker.compose.{key}"), value)));
    }
    browser.wait_for("texts('.frame .title').sort().join() === 'blog,store'");
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn a_denial_by_name_is_explained_by_the_clients_agent() {
    let options = format!(
        "--preset canal --nodes 2 --pods 0 --set trustedResolvers=[{RESOLVER}] --set lookupGraceSeconds=0 --set lookupRenewal=false"
    );
    let lab = Lab::up("t-why", &Vec::from_iter(options.split(' ')));
    lab.serve_outside_names();
    add_pods(&lab, &["edge@n2"]);
    apply(&lab, &only_names("edge", &["*.allowed.test"]).to_string());
    inside(&lab.netns("default_edge"), || {
        let server =
            Stub::udp(RESOLVER, ALLOWED_TIMEOUT).resolve("brief1.allowed.test", Family::Ipv4).unwrap()[0];
        wait_until("the lookup has expired", ALLOWED_TIMEOUT, || {
            TcpStream::connect_timeout(&(server, 443).into(), DENIED_TIMEOUT)
                .is_err_and(|it| it.kind() == ErrorKind::TimedOut)
        });
    });
    let ui = Ui::start(&["--lab", lab.name()]);
    let mut browser = Browser::start();
    browser.open(&ui.url);
    browser.wait_for("all('.edge.denied .stop').length");
    browser.click(".edge.denied .stop");
    browser.wait_for("all('#details .reason').length");
    let details = browser.eval("texts('#details')").to_string();
    assert!(details.contains("lookup of brief1.allowed.test has expired"), "{details}");
    assert!(!details.contains("would now be allowed") && !details.contains("198.51.100.1"), "{details}");
}

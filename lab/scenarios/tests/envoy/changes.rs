//! Tests of what clients see while policies change or while the agent is down.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::envoy::{Caller, config};
use tartan_scenarios::{Probe, policies, wait_until};

use crate::service_mesh::{
    CLIENT, GREETING, HAS_PROXY, HTTP, Pod, ServiceMesh, TCP, WAIT_TIMEOUT, is_greeted,
};

const PODS: [Pod<'static>; 3] =
    [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n2", CLIENT), ("shop/quiet", "n1", CLIENT)];
/// A path that the policy can allow, and a path that is never allowed.
const ALLOWED: &str = "/users";
const DENIED: &str = "/admin";
/// Number of times that the agent is killed.
const KILLS: usize = 5;
/// How long requests may still fail after the agent is started again.
const MAX_RECOVERY_TIME: Duration = Duration::from_millis(500);
/// Maximum latency of the first request after `apply --wait`.
const MAX_LATENCY_AFTER_APPLY: Duration = Duration::from_millis(100);

/// Returns a policy that allows `method` on the path `ALLOWED`, and all connections to Envoy's non-HTTP port.
fn policy(method: &str) -> String {
    let http = format!("{{methods: [{method}], paths: [{{exact: {ALLOWED}}}]}}");
    let web = format!("{{action: Allow, protocol: TCP, destination: {{ports: [{HTTP}]}}, http: {http}}}");
    let others = format!("{{action: Allow, protocol: TCP, destination: {{ports: [{TCP}]}}}}");
    format!(
        "apiVersion: projectcalico.org/v3\nkind: NetworkPolicy\nmetadata: {{name: users, namespace: shop}}\n\
         spec: {{selector: app == 'tradingapp', ingress: [{web}, {others}]}}\n"
    )
}

/// The path, timing and result of one request.
struct RequestRecord {
    path: &'static str,
    begun: Instant,
    ended: Instant,
    /// The HTTP status, or `None` if the connection failed.
    status: Option<u16>,
}

/// Sets a flag when dropped, so that a worker thread stops even if this thread panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends requests continuously while `act` runs, and returns their results. Asserts that no denied request succeeded.
#[track_caller]
fn with_request_load(mesh: &ServiceMesh, act: impl FnOnce()) -> Vec<RequestRecord> {
    let is_over = AtomicBool::new(false);
    let asked = thread::scope(|scope| {
        let asking = scope.spawn(|| ask_until(mesh, &is_over));
        let stop = StopOnDrop(&is_over);
        act();
        drop(stop);
        asking.join().expect("the thread does not panic")
    });
    let opened = asked.iter().filter(|it| it.path == DENIED && it.status == Some(200)).count();
    assert_eq!(opened, 0, "requests that policy denies");
    asked
}

fn ask_until(mesh: &ServiceMesh, is_over: &AtomicBool) -> Vec<RequestRecord> {
    let (netns, server) = (mesh.netns("shop/frontend"), mesh.at("shop/web", HTTP));
    let mut asked = Vec::new();
    let mut caller = None;
    loop {
        // Run one more round after the stop signal, to record the final behavior.
        let is_last = is_over.load(Ordering::Relaxed);
        for path in [ALLOWED, DENIED] {
            let begun = Instant::now();
            let open = caller
                .take()
                .map_or_else(|| Caller::connect(&netns, server, Some((&mesh.pki, "frontend"))), Ok);
            let status = open.and_then(|mut open| {
                let status = open.request("GET", path, &[])?;
                caller = Some(open);
                Ok(status)
            });
            asked.push(RequestRecord { path, begun, ended: Instant::now(), status: status.ok() });
        }
        if is_last {
            return asked;
        }
    }
}

#[track_caller]
fn wait_until_served(mesh: &ServiceMesh) {
    let (netns, server) = (mesh.netns("shop/frontend"), mesh.at("shop/web", HTTP));
    wait_until("requests are served", WAIT_TIMEOUT, || {
        let caller = Caller::connect(&netns, server, Some((&mesh.pki, "frontend")));
        caller.and_then(|mut caller| caller.request("GET", ALLOWED, &[])).is_ok_and(|status| status == 200)
    });
}

/// Kills and restarts the agent on the server's node, and waits until requests are served. Returns the time of the restart.
#[track_caller]
fn restart(mesh: &ServiceMesh) -> Instant {
    mesh.lab.end_agent("n1", Signal::SIGKILL);
    let start = Instant::now();
    mesh.lab.start_agent("n1");
    wait_until_served(mesh);
    start
}

/// Asserts that Envoy closes new connections while the agent is down and cannot authorize them, and that established
/// connections continue.
#[track_caller]
fn assert_new_connections_are_closed(mesh: &ServiceMesh) {
    let server = mesh.at("shop/web", TCP);
    let call = || mesh.call("shop/frontend", "frontend", server);
    let mut open = call();
    assert_eq!(open.exchange(b"ping").unwrap(), b"ping");
    mesh.lab.end_agent("n1", Signal::SIGKILL);
    assert_eq!(open.exchange(b"ping").unwrap(), b"ping", "an established connection continues");
    let is_closed = match call().exchange(b"ping") {
        Ok(answer) => answer.is_empty(),
        // `WouldBlock` is a read timeout, which means that the connection is still open.
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    };
    assert!(is_closed, "a connection stayed open without authorization");
    mesh.lab.start_agent("n1");
}

#[test]
fn new_policy_applies_to_the_next_request_on_an_open_connection() {
    let Some(mesh) = ServiceMesh::up("t-next", "sqlite", &PODS) else { return };
    policies::apply(&mesh.lab, &policy("GET"));
    let _envoy = mesh.start("shop/web", &mesh.sidecar("shop/web"));
    let mut caller = mesh.call("shop/frontend", "frontend", mesh.at("shop/web", HTTP));
    let mut times = Vec::new();
    for round in 0..10 {
        for (method, expected) in [("GET", 200), ("POST", 403)] {
            policies::apply(&mesh.lab, &policy(method));
            let applied = Instant::now();
            let status = caller.request("GET", ALLOWED, &[]).unwrap();
            times.push(applied.elapsed());
            assert_eq!(status, expected, "round {round}, only {method} is allowed");
        }
    }
    times.sort();
    // Check only the lower quartile, because other tests may load the machine.
    assert!(times[times.len() / 4] < MAX_LATENCY_AFTER_APPLY, "{times:?}");
}

#[test]
fn requests_wait_or_fail_for_a_moment_while_the_agent_restarts() {
    let Some(mesh) = ServiceMesh::up("t-restarts", "sqlite", &PODS) else { return };
    policies::apply(&mesh.lab, &policy("GET"));
    let quiet = mesh.at("shop/quiet", 80).ip();
    let probe = Probe::start(&mesh.netns("shop/frontend"), quiet, Duration::from_millis(5));
    // This UDP probe must always be denied, because the policy allows only TCP. Both pods are on n1, so only n1 evaluates the
    // policy.
    let web = mesh.at("shop/web", HTTP).ip();
    let shut = Probe::start(&mesh.netns("shop/quiet"), web, Duration::from_millis(5));
    let mut config = mesh.sidecar("shop/web");
    // Raise the timeout and retries: on a busy machine, the agent may start more slowly than the example configuration allows.
    let mut patient = config.clone();
    config::set(&mut patient, "timeout", &"5s".into());
    config::set(&mut patient, "num_retries", &1000.into());
    let envoy = mesh.start("shop/web", &patient);
    let asked = with_request_load(&mesh, || {
        for _ in 0..KILLS {
            restart(&mesh);
        }
    });
    let has_answer = |it: &&RequestRecord| it.status == Some(if it.path == ALLOWED { 200 } else { 403 });
    let answered = asked.iter().filter(has_answer).count();
    assert_eq!(answered, asked.len(), "with retries, no request fails");
    drop(envoy);

    config::set(&mut config, "retry_policy", &Value::Null);
    let _envoy = mesh.start("shop/web", &config);
    let mut starts = Vec::new();
    let asked = with_request_load(&mesh, || starts.extend((0..KILLS).map(|_| restart(&mesh))));
    let failed = asked.iter().filter(|it| !has_answer(it));
    assert!(failed.clone().all(|it| it.status == Some(503)), "failed requests get 503, not 403");
    assert!(failed.count() > 0, "some requests fail while the agent is down");
    let back = |start: &Instant| {
        let served = asked.iter().find(|it| it.begun > *start && it.status == Some(200));
        served.expect("a request").ended - *start
    };
    let mut times: Vec<Duration> = starts.iter().map(back).collect();
    times.sort();
    assert!(times[KILLS / 2] < MAX_RECOVERY_TIME, "{times:?}");
    assert_new_connections_are_closed(&mesh);
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    let outcome = shut.finish();
    assert_eq!(outcome.sent, outcome.lost.len() as u64, "the kernel drops all denied datagrams");
}

#[test]
fn the_service_mesh_is_switched_off_and_on_again_under_load() {
    let Some(mesh) = ServiceMesh::up("t-switch", "sqlite", &PODS) else { return };
    policies::apply(&mesh.lab, &policy("GET"));
    let _envoy = mesh.start("shop/web", &mesh.sidecar("shop/web"));
    let quiet = mesh.at("shop/quiet", 80).ip();
    let probe = Probe::start(&mesh.netns("shop/frontend"), quiet, Duration::from_millis(5));
    let network = mesh.lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    let switch = |is_on: bool| {
        let mut network = network.clone();
        network["spec"]["serviceMesh"] = is_on.into();
        policies::apply(&mesh.lab, &network.to_string());
    };
    let (client, greeting) = (mesh.netns("shop/frontend"), mesh.at("shop/web", GREETING));
    with_request_load(&mesh, || {
        for _ in 0..2 {
            wait_until_served(&mesh);
            switch(false);
            assert!(!is_greeted(&client, greeting), "HTTP rules allow nothing while the service mesh is off");
            switch(true);
        }
        wait_until_served(&mesh);
    });
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
}

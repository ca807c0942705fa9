//! Benchmarks of latency and of the agent's resource use. `cargo xtask bench` runs them, and saves the tables between the
//! `BENCH-BEGIN` and `BENCH-END` markers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod baseline;
mod builds;
mod handshakes;
mod large_mesh;
mod members;
mod plugin_times;
mod saving;
#[path = "../envoy/service_mesh.rs"]
#[allow(dead_code, reason = "most of the module is used only by the Envoy tests")]
mod service_mesh;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_scenarios::envoy::config;
use tartan_scenarios::figures::{
    below, cpu, megabytes, memory, private_kib, quantile, resident_kib, row, spread, table,
};
use tartan_scenarios::runtime_hosts::{Engine, Site};
use tartan_scenarios::{Container, Lab, left_of_pods, policies};
use tartan_vm::Release;

use service_mesh::{CLIENT, HAS_PROXY, HTTP, ServiceMesh};

/// Number of pods that are added and deleted sequentially. The ADD times are split into two series.
const IN_A_ROW: usize = 200;
/// Number of pods that are added and deleted concurrently.
const AT_ONCE: usize = 50;
/// Number of containers that Docker runs in each network.
const RUNS: usize = 30;
/// Largest ratio of two times that still counts as equal, unless the measured noise is larger.
const EQUAL: f64 = 1.05;
/// How long the CPU use of an idle agent is measured.
const IDLE: Duration = Duration::from_secs(30);
/// Number of consecutive requests to each listener in one round. `TURNS` is the number of rounds.
const REQUESTS: usize = 200;
const TURNS: usize = 25;
/// Ports of the Envoy listeners that do not authorize requests.
const PLAIN: [u16; 2] = [8446, 8447];

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn bench() {
    table(
        "Pods and the agent",
        "Dual stack. The preset `flannel` attaches pods to a bridge, and `canal` routes them. CNI times include the start of the plugin. \
         The aim for memory covers only the agent's private pages, because the rest is program code that the kernel can drop.",
    );
    ["flannel", "canal"].into_iter().for_each(add_and_del);
    at_rest();
    println!("BENCH-END");
}

/// Measures `docker run` in each network. The networks alternate, so that background load affects all of them equally.
#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn docker_run() {
    let Some(site) = Site::set_up(Release::Trixie, Engine::Docker, "routed") else { return };
    let mut all = [
        ("Docker's default bridge", "bridge", Vec::new()),
        ("Docker's default bridge, A/A control", "bridge", Vec::new()),
        ("Tartan", "tartan", Vec::new()),
    ];
    for round in 0..=RUNS {
        for turn in 0..3 {
            // Each round starts with a different network, and every second round reverses the order.
            let turn = if round.is_multiple_of(2) { turn } else { 2 - turn };
            let (_, network, times) = &mut all[(round + turn) % 3];
            let start = Instant::now();
            site.hosts[0].run(&format!("docker run --rm --network {network} bb true"));
            // The first round warms up.
            if round > 0 {
                times.push(start.elapsed());
            }
        }
    }
    table("Docker", "The duration of `docker run --rm`. Preset `canal`, dual stack.");
    let [bridge, _, tartan] = all.map(|(name, _, mut times)| {
        let median = quantile(&mut times, 0.5);
        spread(name, times, &[]);
        median
    });
    below("Tartan, relative to the bridge", tartan / bridge, EQUAL, "times");
    println!("BENCH-END");
}

/// Measures the latency that the agent's authorization adds to each request, compared with the same Envoy without
/// authorization.
#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn requests_that_a_proxy_asks_about() {
    let pods = [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n2", CLIENT)];
    let Some(mesh) = ServiceMesh::up("bench-envoy", "sqlite", &pods) else { return };
    policies::apply(
        &mesh.lab,
        "{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {name: api, namespace: shop}, spec: \
         {selector: app == 'tradingapp', ingress: [{action: Allow, protocol: TCP, destination: {ports: ['8443:8447']}, \
         http: {methods: [GET], paths: [{prefix: /api}]}}]}}",
    );
    let _envoy = mesh.start("shop/web", &with_plain_listeners(mesh.sidecar("shop/web")));
    let mut ways = [HTTP, PLAIN[0], PLAIN[1]].map(|port| {
        let caller = mesh.call("shop/frontend", "frontend", mesh.at("shop/web", port));
        (caller, Vec::new())
    });
    for turn in 0..TURNS {
        for way in 0..3 {
            // Rotate the order of the listeners in each round.
            let (caller, times) = &mut ways[(turn + way) % 3];
            for _ in 0..REQUESTS {
                let start = Instant::now();
                assert_eq!(caller.request("GET", "/api/orders", &[]).unwrap(), 200);
                times.push(start.elapsed());
            }
        }
    }
    let [asked, plain, again] = ways.map(|(_, times)| times);
    let [with, without, control] = [&asked, &plain, &again].map(|times| quantile(&mut times.clone(), 0.5));
    table("Envoy", "HTTP requests on one connection. Preset `canal`, with `serviceMesh: true`.");
    spread("Without authorization", plain, &[]);
    spread("Authorized by the agent", asked, &[]);
    below("Time that authorization adds, p50", with - without, 0.3, "ms");
    row("A/A spread", &format!("{:.2} ms", (control - without).abs()), "");
    println!("BENCH-END");
}

/// Adds copies of the first listener that do not request authorization from the agent.
fn with_plain_listeners(mut config: Value) -> Value {
    let asked = config["static_resources"]["listeners"][0].clone();
    let plain = PLAIN.map(|port| {
        let mut listener = asked.clone();
        config::replace(&mut listener, config::HTTP_AUTHZ_FILTER, &[]);
        config::set(&mut listener, "port_value", &port.into());
        listener["name"] = json!(format!("plain-{port}"));
        listener
    });
    config["static_resources"]["listeners"].as_array_mut().unwrap().extend(plain);
    config
}

/// Measures CNI ADD and DEL, one after another and concurrently.
fn add_and_del(preset: &str) {
    let lab = Lab::up("bench", &["--nodes", "3", "--pods", "0", "--family", "dual", "--preset", preset]);
    let containers: Vec<Container> = (0..IN_A_ROW).map(|n| Container::make(&lab, "n1", n)).collect();
    let start = lab.on_node("n1", &["ip", "-o", "link"]).lines().count();
    // The ADD times alternate between two series. The difference between the series shows the noise.
    let mut series = [Vec::new(), Vec::new()];
    let mut dels = Vec::new();
    for (number, container) in containers.iter().enumerate() {
        let (run, time) = container.call("ADD");
        run.ok();
        series[number % 2].push(time);
    }
    for container in &containers {
        let (run, time) = container.call("DEL");
        run.ok();
        dels.push(time);
    }
    let [a, b] = &mut series;
    let (a50, b50) = (quantile(a, 0.5), quantile(b, 0.5));
    let noise = (a50 - b50).abs() / a50.min(b50) * 100.0;
    spread(&format!("CNI ADD, `{preset}`"), series.concat(), &[(50, 10.0)]);
    row(&format!("CNI ADD, `{preset}`: A/A spread"), &format!("{noise:.1} %"), "");
    spread(&format!("CNI DEL, `{preset}`"), dels, &[(50, 10.0)]);
    at_once(preset, &containers);
    let end = Instant::now() + Duration::from_secs(1);
    while lab.on_node("n1", &["ip", "-o", "link"]).lines().count() != start {
        assert!(Instant::now() < end, "links of deleted pods remain");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(left_of_pods(&lab, "n1"), [0; 6], "links, routes, FDB entries, endpoints or records are left");
}

fn at_once(preset: &str, containers: &[Container]) {
    for command in ["ADD", "DEL"] {
        let times: Vec<Duration> = std::thread::scope(|scope| {
            let calls: Vec<_> =
                containers.iter().take(AT_ONCE).map(|c| scope.spawn(|| c.call(command))).collect();
            calls
                .into_iter()
                .map(|call| {
                    let (run, time) = call.join().expect("a call");
                    run.ok();
                    time
                })
                .collect()
        });
        spread(&format!("CNI {command}, `{preset}`, {AT_ONCE} at once"), times, &[]);
    }
}

/// Measures the CPU use and the memory of idle agents.
fn at_rest() {
    let lab = Lab::up("bench", &["--nodes", "20", "--pods", "1", "--family", "dual"]);
    let agents: Vec<i32> = (1..=20).map(|n| lab.agent(&format!("n{n}"))).collect();
    let before: Duration = agents.iter().map(|pid| cpu(*pid)).sum();
    std::thread::sleep(IDLE);
    let used = agents.iter().map(|pid| cpu(*pid)).sum::<Duration>() - before;
    let share = used.as_secs_f64() / IDLE.as_secs_f64() / agents.len() as f64 * 100.0;
    let resident = agents.iter().map(|pid| resident_kib(*pid)).max().unwrap();
    below("CPU use of an idle agent, 20 nodes", share, 0.2, "% of a core");
    let private = agents.iter().map(|pid| private_kib(*pid)).max().unwrap();
    row("Resident memory of an agent, largest of 20 nodes", &megabytes(resident), "");
    memory("Private memory of an agent, largest of 20 nodes", private, 5.0);
}

//! Compares Tartan with running networks that a file describes: `cargo xtask bench --networks FILE`.

use std::fs::{self, File};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use tartan_model::Family;
use tartan_scenarios::traffic::Way;
use tartan_scenarios::{Lab, figures, inside, lock};

use crate::fast_path::{isolated_pods, with_kube_proxy};
use crate::product_rules::SERVICES;
use crate::stand_in::ManualNetwork;
use crate::{ROUNDS, measure, pods, print, series};

/// The environment variable with the path of the file.
const FILE_VARIABLE: &str = "TARTAN_BENCH_NETWORKS";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The name and the flags of each of Tartan's labs.
const OWN_NETWORKS: [(&str, &str); 6] = [
    ("Tartan, canal", "--preset canal"),
    ("A/A control: Tartan, canal", "--preset canal"),
    ("Tartan, calico", "--preset calico"),
    ("Tartan, flannel", "--preset flannel"),
    ("Tartan, flannel, sleeve", "--preset flannel --set paths=[sleeve]"),
    ("Tartan, weave, encrypted sleeve", "--preset weave --set paths=[sleeve] --set encryption=required"),
];

/// A running network with a pod on each of two nodes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Network {
    name: String,
    /// The files of the pods' network namespaces.
    client: PathBuf,
    server: PathBuf,
    /// The address of the server's pod.
    address: IpAddr,
}

impl Network {
    /// Fails unless the client can connect to the server.
    fn check(&self) -> Result<()> {
        ensure!(!self.name.contains(['|', '\n']), "a name cannot contain `|` or a line break");
        for netns in [&self.client, &self.server] {
            File::open(netns).with_context(|| format!("cannot open {}", netns.display()))?;
        }
        let listener = inside(&self.server, || TcpListener::bind((self.address, 0)));
        let listener = listener.with_context(|| format!("the server cannot listen on {}", self.address))?;
        let target = listener.local_addr()?;
        let connected = inside(&self.client, || TcpStream::connect_timeout(&target, CONNECT_TIMEOUT));
        connected
            .with_context(|| format!("the client cannot connect to {target}; allow all TCP and UDP ports"))?;
        Ok(())
    }
}

fn read_networks(file: &Path) -> Result<Vec<Network>> {
    let text = fs::read_to_string(file).context("cannot read the file as UTF-8")?;
    let networks: Vec<Network> = serde_saphyr::from_str(text.trim_start_matches('\u{feff}'))?;
    ensure!(!networks.is_empty(), "the file describes no network");
    for network in &networks {
        network.check().with_context(|| format!("network {:?}", network.name))?;
    }
    Ok(networks)
}

#[test]
#[ignore = "a benchmark: cargo xtask bench --networks FILE"]
fn compare() {
    let file = PathBuf::from(std::env::var_os(FILE_VARIABLE).expect(FILE_VARIABLE));
    let networks = read_networks(&file).unwrap_or_else(|error| panic!("{}: {error:#}", file.display()));
    let _lock = lock();
    figures::section(
        "Pod traffic",
        &format!(
            "Traffic between pods on two nodes, relative to IPv4 traffic between two hosts in the same round (median of {ROUNDS} \
             rounds). Tartan has an IPv4 underlay and default settings, which include the flow log. Except in `flannel`, a policy \
             isolates the pods. Tartan's nodes have a model of kube-proxy's rules for {SERVICES} Services only where the row says so."
        ),
    );
    for (family, word) in [(Family::Ipv4, "ipv4"), (Family::Ipv6, "ipv6")] {
        let others: Vec<&Network> = networks.iter().filter(|it| Family::of(it.address) == family).collect();
        if others.is_empty() {
            continue;
        }
        let mut labs: Vec<(&str, Lab)> = Vec::new();
        for (number, (name, flags)) in OWN_NETWORKS.into_iter().enumerate() {
            // Without a tunnel, IPv6 pods would need an IPv6 underlay.
            if family == Family::Ipv4 || !flags.contains("calico") {
                let flags: Vec<&str> = flags.split(' ').collect();
                labs.push((name, isolated_pods(&format!("bench-{number}"), family, &flags)));
            }
        }
        let proxied = with_kube_proxy(isolated_pods("bench-proxy", family, &["--preset", "canal"]));
        let hosts = ManualNetwork::direct(&proxied, Family::Ipv4);
        labs.insert(2, ("Tartan, canal, with kube-proxy", proxied));
        let mut all = vec![series("Host to host", hosts.line())];
        all.extend(labs.iter().map(|(name, lab)| series(name, pods(lab))));
        for Network { name, client, server, address } in others {
            all.push(series(name, Way { from: client.clone(), to: server.clone(), address: *address }));
        }
        measure(&mut all);
        print(&format!("{word} pods"), &all);
    }
    println!("BENCH-END");
}

#[test]
fn a_wrong_description_is_refused_with_its_cause() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (text, cause) in [
        ("[]", "no network"),
        ("- {name: x, client: /, server: /}", "address"),
        ("- {name: x, client: /, server: /, address: 10.0.0.1, node: n1}", "node"),
        (
            "\u{feff}- name: x\r\n  client: /no/such/netns\r\n  server: /\r\n  address: '::1'\r\n",
            "/no/such/netns",
        ),
    ] {
        fs::write(&file, text).unwrap();
        let error = format!("{:#}", read_networks(file.path()).unwrap_err());
        assert!(error.contains(cause), "{text}: {error}");
    }
}

//! Compares what the nodes report with what happens to packets between their pods.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use tartan_scenarios::Lab;

use crate::packets::Pod;
use crate::plan::NODES;

const PORT: u16 = 6001;
/// The exit code of `tartan` if the node's agent is not running.
const NO_AGENT: i32 = 3;
/// One keyword for each cause of failure that the steps can produce. An explanation must contain one of them.
const CAUSES: [&str; 9] =
    ["port", "link", "route", "firewall", "agent", "keys", "password", "encrypt", "BGP"];

/// A client's node, a server's node, and the server's address in one family.
pub(crate) type Pair = (&'static str, &'static str, IpAddr);

/// One pod on each node. No policy selects them.
pub(crate) struct Reports<'a> {
    pub(crate) lab: &'a Lab,
    pub(crate) pods: [&'a Pod; 3],
}

impl Reports<'_> {
    /// Returns the pairs between which packets fail in at least one direction.
    pub(crate) fn cut_pairs(&self) -> BTreeSet<Pair> {
        let servers = self.pods.map(|pod| pod.listen(PORT));
        let addresses: Vec<IpAddr> = self.pods.iter().flat_map(|pod| pod.addresses.clone()).collect();
        self.pods.iter().for_each(|pod| pod.send(&addresses, PORT));
        let mut arrived = servers[0].arrivals();
        arrived.extend(servers[1..].iter().flat_map(|server| server.arrived()));
        let passes = |from: &Pod, to: &IpAddr| arrived.contains(&format!("{} to {to}", from.name));
        let places = || NODES.into_iter().zip(self.pods);
        let mut cut = BTreeSet::new();
        for (client_node, client) in places() {
            for (server_node, server) in places().filter(|(node, _)| *node != client_node) {
                let families = client.addresses.iter().zip(&server.addresses);
                let broken = families.filter(|(back, to)| !passes(client, to) || !passes(server, back));
                cut.extend(broken.map(|(_, to)| (client_node, server_node, *to)));
            }
        }
        cut
    }

    /// Returns a description of every report that contradicts the observed connectivity.
    pub(crate) fn false_reports(&self, has_fault: bool) -> Vec<String> {
        let cut = self.cut_pairs();
        if cut.is_empty() && !has_fault {
            let unhealthy = |node: &&str| {
                let status = self.lab.verb(node, &["status"]);
                (status.code != 0)
                    .then(|| format!("all pods connect, and {node} reports:\n{}", status.stdout))
            };
            return NODES.iter().filter_map(unhealthy).collect();
        }
        cut.iter()
            .filter_map(|pair| self.false_report(*pair).map(|it| format!("{pair:?} is cut, and {it}")))
            .collect()
    }

    fn false_report(&self, (node, server_node, address): Pair) -> Option<String> {
        let status = self.lab.verb(node, &["status", "-o", "json"]);
        if status.code == NO_AGENT {
            return None;
        }
        if status.json()["state"] == "healthy" {
            return Some("the client's node is healthy".into());
        }
        // A node without an agent publishes nothing, so `explain` needs `--probe` to find out whether it forwards packets.
        let nodes = self.lab.verb(node, &["nodes", "-o", "json"]).json();
        let is_unknown = |row: &Value| row["name"] == server_node && row["state"] == "unknown";
        let needs_probe = nodes.as_array().unwrap().iter().any(is_unknown);
        let client = &self.pods[NODES.iter().position(|it| *it == node).unwrap()].name;
        let server = SocketAddr::new(address, PORT).to_string();
        let words = [&["explain", client, &server, "-o", "json"], &["--probe"][..usize::from(needs_probe)]];
        let explained = self.lab.verb(node, &words.concat());
        let problem = (explained.code == 1).then(|| explained.json()["problem"].as_str().map(String::from));
        let has_any = |text: &str, parts: &[&str]| parts.iter().any(|part| text.contains(part));
        match problem.flatten() {
            Some(problem) if has_any(&problem, &[node, server_node]) && has_any(&problem, &CAUSES) => None,
            _ => Some(format!("explain does not name a node and a cause: {explained:?}")),
        }
    }
}

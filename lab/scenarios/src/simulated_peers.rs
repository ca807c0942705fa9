//! Simulated peers for scale tests: nodes that exist only as store entries, in a lab with one or two real nodes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use tartan_dataplane::Row;
use tartan_kernel::{Kernel, Marks, netns};
use tartan_store::Sqlite;

use crate::Lab;

/// The `pools` setting that the lab's network needs to contain the address blocks of the simulated peers.
pub const CROWD_POOLS: &str =
    r#"pools=[{cidr: 10.0.0.0/8, blockSize: 24}, {cidr: "fd00:10::/40", blockSize: 64}]"#;

/// Maximum number of pods per simulated peer.
pub const PER_PEER: usize = 250;

/// Number of store entries written in one batch.
const BATCH_SIZE: usize = 500;

impl Lab {
    /// Writes the simulated peers with these numbers into the lab's SQLite store. Each peer has one address block per IP
    /// family.
    #[track_caller]
    pub fn add_crowd(&self, peers: Range<usize>) {
        let entries: Vec<_> = peers.flat_map(entries_of_peer).collect();
        self.write_entries(&entries);
    }

    /// Opens the lab's SQLite store. This takes a few milliseconds, because opening checks the file.
    #[track_caller]
    pub fn open_store(&self) -> Sqlite {
        Sqlite::open(&self.file("store", "tartan.db")).expect("the store")
    }

    /// Writes entries into the lab's SQLite store. A value of `None` deletes the entry.
    #[track_caller]
    pub fn write_entries(&self, entries: &[(String, Option<Vec<u8>>)]) {
        let store = self.open_store();
        for some in entries.chunks(BATCH_SIZE) {
            store.write_all(some).expect("to write");
        }
    }

    /// Simulates a reboot by deleting the VXLAN device and the nftables tables that the agent created on a node.
    #[track_caller]
    pub fn forget_kernel(&self, node: &str) {
        self.on_node(node, &["ip", "link", "delete", "tartan.1"]);
        // Each line has the form `table FAMILY NAME`.
        let tables = self.on_node(node, &["nft", "list", "tables"]);
        for table in tables.lines().filter(|table| table.contains(" tartan")) {
            self.on_node(node, &["nft", &format!("delete {table}")]);
        }
    }

    /// Waits until a node's kernel has an IPv4 and an IPv6 route to each of `peers` peers. Panics on timeout.
    #[track_caller]
    pub fn wait_for_routes(&self, node: &str, peers: usize, patience: Duration) {
        self.wait_for_blocks(node, 2 * peers, patience);
    }

    /// Waits until a node's kernel has routes to at least `blocks` address blocks of peers. Panics on timeout.
    #[track_caller]
    pub fn wait_for_blocks(&self, node: &str, blocks: usize, patience: Duration) {
        let netns = netns::open(&self.netns(node)).expect("the node's namespace");
        let mut kernel = Kernel::open_in(netns.as_fd(), Marks::Node).expect("its kernel");
        let deadline = Instant::now() + patience;
        loop {
            kernel.read(&[]).expect("to read");
            let to_peers = |row: &Row| matches!(row, Row::Route(route) if route.links().next().is_some());
            let routes = kernel.read_routes().expect("to read").into_iter().filter(to_peers).count();
            if routes >= blocks {
                return;
            }
            assert!(Instant::now() < deadline, "{routes} of {blocks} routes");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Returns the store entry for pod `number` of a simulated peer. The pod has one address per IP family from the peer's blocks,
/// and labels given as in `role=r1,app=a1`. If `labels` is `None`, the entry deletes the pod.
pub fn pod_of_peer(peer: usize, number: usize, labels: Option<&str>) -> (String, Option<Vec<u8>>) {
    assert!(number < PER_PEER, "a block has no room for {number}");
    let (block, host) = (peer + 256, number + 2);
    let published = labels.map(|labels| {
        let labels: BTreeMap<&str, &str> =
            labels.split(',').map(|label| label.split_once('=').expect("KEY=VALUE")).collect();
        let addresses =
            [format!("10.{}.{}.{host}", block / 256, block % 256), format!("fd00:10:0:{block:x}::{host:x}")];
        let pod = format!("default/peer-{peer}-{number}");
        let published =
            serde_json::json!({"pod": pod, "network": "default", "addresses": addresses, "labels": labels});
        published.to_string().into_bytes()
    });
    (format!("endpoint/{}/c{number}/eth0", id(peer)), published)
}

fn id(peer: usize) -> String {
    format!("{:032x}", peer + 1_000_000)
}

/// Returns the store entries of a simulated peer: its node, and one address block per IP family.
pub fn entries_of_peer(number: usize) -> Vec<(String, Option<Vec<u8>>)> {
    let id = id(number);
    let address = format!("172.30.{}.{}", 8 + number / 250, 1 + number % 250);
    let node = format!(r#"{{"id":"{id}","name":"peer-{number}","addresses":["{address}/16"],"mtu":1500}}"#);
    let owner = format!(r#"{{"node":"{id}"}}"#).into_bytes();
    let block = number + 256;
    vec![
        (format!("node/{id}"), Some(node.into_bytes())),
        (format!("block/default/10.{}.{}.0-24", block / 256, block % 256), Some(owner.clone())),
        (format!("block/default/fd00:10:0:{block:x}::-64"), Some(owner)),
    ]
}

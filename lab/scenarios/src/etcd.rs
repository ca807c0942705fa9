//! Direct access to the etcd of a lab with an IPv4 underlay, bypassing the agents.

use crate::Lab;

/// The client URL of the first etcd member, and the key prefix of the store's entries.
const ENDPOINT: &str = "http://172.30.255.254:2379";
const ENTRIES: &str = "/tartan/entry/";

impl Lab {
    /// Runs `etcdctl` and returns its output. Panics on failure.
    #[track_caller]
    pub fn etcdctl(&self, args: &[&str]) -> String {
        let command = ["env", "ETCDCTL_API=3", "etcdctl", "--endpoints", ENDPOINT];
        self.on_node("n1", &[&command, args].concat())
    }

    /// Returns the keys of the store entries that start with `prefix`, such as `node/`.
    #[track_caller]
    pub fn etcd_keys(&self, prefix: &str) -> Vec<String> {
        let keys = self.etcdctl(&["get", &format!("{ENTRIES}{prefix}"), "--prefix", "--keys-only"]);
        keys.lines().filter_map(|line| line.strip_prefix(ENTRIES)).map(str::to_owned).collect()
    }

    /// Deletes an entry from the store.
    #[track_caller]
    pub fn etcd_delete(&self, key: &str) {
        self.etcdctl(&["del", &format!("{ENTRIES}{key}")]);
    }
}

//! Tests that agents open what each release has stored in Kubernetes.
//!
//! Each directory in `recordings/RELEASE` holds Tartan's objects, the state of two killed agents, and what they answered just
//! before. "Releases" in CONTRIBUTING.md has the command that records a release.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use tartan_kubernetes::{Agents, Cache, Release, Setup, run};
use tartan_scenarios::recording::{NODES, Recording, Store, reserve_lab};
use tartan_scenarios::{Lab, lock, wait_until};

use crate::stage::{
    RANGES, SYNC_TIMEOUT, answers, delete_tartans_objects, netns, network, replace_network, share_password,
};

const KINDS: [&str; 6] = [
    "clusternetworks",
    "nodestates",
    "nodeendpoints",
    "addressblocks",
    "pods",
    "networkpolicies.networking.k8s.io",
];

/// A recorded cluster.
struct Cluster {
    name: &'static str,
    ranges: &'static [&'static [&'static str]],
    /// The network's `spec`.
    spec: &'static str,
    /// True if the manifest's installer has created the network, and false for `kubectl apply`.
    is_installed: bool,
}

const CANAL: Cluster = Cluster {
    name: "canal",
    ranges: &RANGES,
    spec: r#"{"preset": "canal", "encryption": "required"}"#,
    is_installed: true,
};
/// The nodes have no `podCIDRs`, so they claim AddressBlocks.
const CALICO: Cluster =
    Cluster { name: "calico", ranges: &[&[], &[]], spec: r#"{"preset": "calico"}"#, is_installed: false };
const WEAVE: Cluster = Cluster {
    name: "weave",
    ranges: &RANGES,
    spec: r#"{"preset": "weave", "pools": [{"cidr": "10.244.0.0/16"}]}"#,
    is_installed: false,
};

impl Cluster {
    fn lab_name(&self) -> String {
        format!("t-stored-k-{}", self.name)
    }

    fn up(&self) -> Option<(Agents, Lab)> {
        let cache = Cache::of_user().unwrap();
        if let Some(why) = cache.lacks_api_server(Release::Current) {
            println!("SKIPPED: {why}");
            return None;
        }
        let name = self.lab_name();
        let lab = Lab::borrowed(&name);
        lab.lab(&["down"]).ok();
        let setup = Setup { version: Release::Current, ranges: self.ranges, settings: &[] };
        let agents = Agents::up(&name.parse().unwrap(), &cache, setup).unwrap();
        share_password(&lab, &NODES);
        Some((agents, lab))
    }

    fn record(&self) {
        let (agents, lab) = self.up().unwrap();
        let network = network(&serde_json::from_str(self.spec).unwrap());
        replace_network(&agents, &NODES, || {
            if self.is_installed {
                agents.run_installer(&network.to_string()).unwrap();
            } else {
                agents.write(&[network]).unwrap();
            }
        });
        lab.wait_until_healthy(&NODES);
        agents.add_pod("n1", "web", &[("app", "web")]).unwrap();
        agents.add_pod("n2", "db", &[("app", "db")]).unwrap();
        let from = json!([{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": "to-server", "namespace": "default"},
            "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": from},
        });
        agents.write(&[policy]).unwrap();
        let recording = Recording::of_recorded_release(&recordings(), self.name, Store::Kubernetes);
        recording.save(&lab, &["n2 get networkpolicy".into()]);
        let objects: Map<String, Value> =
            KINDS.iter().map(|kind| ((*kind).into(), exported(&agents, kind))).collect();
        recording.write_json("objects.json", &objects.into());
    }

    fn assert_opens(&self) {
        let _lock = lock();
        let _lab = reserve_lab(&self.lab_name());
        for recording in Recording::of_each_release(&recordings(), self.name, Store::Kubernetes) {
            let Some((agents, lab)) = self.up() else { return };
            recording.restore(&lab);
            delete_tartans_objects(&agents);
            let objects = recording.read_json("objects.json");
            for kind in KINDS {
                for object in objects[kind].as_array().unwrap() {
                    import(&agents, kind, object);
                }
            }
            let recorded_addresses = recording.assert_opens(&lab);

            let server = agents.add_pod("n2", "server", &[("app", "server")]).unwrap().addresses[0];
            let client = agents.add_pod("n1", "client", &[("app", "client")]).unwrap().addresses[0];
            let stranger = agents.add_pod("n1", "stranger", &[("app", "stranger")]).unwrap().addresses[0];
            for address in [server, client, stranger] {
                assert!(!recorded_addresses.contains(&address.to_string()), "{address} is used twice");
            }
            wait_until("the client reaches the server", SYNC_TIMEOUT, || {
                answers(&netns(&agents, "client"), server)
            });
            assert!(!answers(&netns(&agents, "stranger"), server));
        }
    }
}

fn recordings() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/recordings")
}

/// Returns the objects of a kind, without the metadata that belongs to one API server.
fn exported(agents: &Agents, kind: &str) -> Value {
    let list = run(&mut agents.control().kubectl(&["get", kind, "--output=json"])).unwrap();
    let mut objects = serde_json::from_str::<Value>(&list).unwrap()["items"].take();
    for object in objects.as_array_mut().unwrap() {
        for key in ["uid", "resourceVersion", "creationTimestamp", "generation"] {
            object["metadata"].as_object_mut().unwrap().remove(key);
        }
    }
    objects
}

/// Creates a recorded object with its status. Its owner is the Node of the same name in this cluster.
fn import(agents: &Agents, kind: &str, recorded: &Value) {
    let kubectl = |words: &[&str]| run(&mut agents.control().kubectl(words)).unwrap();
    let mut object = recorded.clone();
    if let Some(owner) = object.pointer_mut("/metadata/ownerReferences/0") {
        owner["uid"] =
            kubectl(&["get", "node", owner["name"].as_str().unwrap(), "--output=jsonpath={.metadata.uid}"])
                .trim()
                .into();
    }
    agents.write(&[object]).unwrap();
    if kind == "clusternetworks" {
        let status = json!({"status": recorded["status"]}).to_string();
        kubectl(&["patch", kind, "default", "--subresource=status", "--type=merge", "--patch", &status]);
    }
}

#[test]
#[ignore = "writes recordings; see \"Releases\" in CONTRIBUTING.md"]
fn record() {
    let _lock = lock();
    for cluster in [CANAL, CALICO, WEAVE] {
        cluster.record();
    }
}

#[test]
fn encrypted_canal_state_opens() {
    CANAL.assert_opens();
}

#[test]
fn calico_state_opens() {
    CALICO.assert_opens();
}

#[test]
fn weave_state_opens() {
    WEAVE.assert_opens();
}

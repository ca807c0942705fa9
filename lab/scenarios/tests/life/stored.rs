//! Tests that agents open the state that each release has stored, with every preset and every store except Kubernetes.
//!
//! Each directory in `recordings/RELEASE` holds what two agents left after SIGKILL, and what they answered just before.
//! "Releases" in CONTRIBUTING.md has the command that records a release.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_model::Cidr;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::recording::{Recording, Store, recorded_release, reserve_lab};
use tartan_scenarios::{Lab, Place, programs, wait_until};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The version of a release, as its three numbers.
type Release = [u32; 3];

/// A recorded combination of preset and store.
struct Setup {
    name: &'static str,
    preset: &'static str,
    store: Store,
    /// The files in `stored-objects` that were applied, each with the first release that has its kinds.
    objects: &'static [(Release, &'static str)],
    /// The settings of the network, each with the first release that has it. A later value replaces an earlier one.
    settings: &'static [(Release, &'static str)],
}

const WORKLOADS: (Release, &str) = ([0, 2, 0], "workloads");
const POLICIES: (Release, &str) = ([0, 2, 0], "policies");

/// A value other than the default for every key that a release up to 0.4.0 stored in a separate entry.
const EVERY_KEY: &[(Release, &str)] = &[
    // WireGuard needs routed pods.
    ([0, 2, 0], "attachment=routed"),
    ([0, 2, 0], "encryption=required"),
    ([0, 2, 0], r#"paths=["vxlan","sleeve"]"#),
    ([0, 2, 0], "egressToNode=allow"),
    ([0, 2, 0], "serviceMesh=true"),
    ([0, 3, 0], "authentication=nodeKeys"),
    ([0, 3, 0], r#"paths=["wireguard","vxlan","sleeve"]"#),
    ([0, 3, 0], "wireguardFallback=false"),
    ([0, 3, 0], "fastPath=off"),
    ([0, 3, 0], "flowLog=false"),
    ([0, 3, 0], "nodeSourceAddress=uplink"),
    ([0, 3, 0], "services=true"),
    ([0, 3, 0], r#"serviceRanges=["10.99.0.0/24","fd00:99::/112"]"#),
    ([0, 3, 0], r#"trustedResolvers=["192.0.2.53"]"#),
    ([0, 3, 0], "lookupGraceSeconds=45"),
    ([0, 4, 0], "lookupRenewal=false"),
    ([0, 4, 0], "missingPolicyTypes=fromRules"),
    ([0, 4, 0], "announceOnAllInterfaces=false"),
    ([0, 4, 0], "dockerUserRules=false"),
    ([0, 4, 0], "ignorePodCIDRs=true"),
];

const FLANNEL_SQLITE: Setup = Setup {
    name: "flannel-sqlite",
    preset: "flannel",
    store: Store::Sqlite,
    objects: &[WORKLOADS],
    settings: &[],
};
const CANAL_ETCD: Setup = Setup {
    name: "canal-etcd",
    preset: "canal",
    store: Store::Etcd,
    objects: &[([0, 1, 0], "first-release"), WORKLOADS, POLICIES, ([0, 4, 0], "gateway")],
    settings: &[],
};
const CALICO_SQLITE: Setup = Setup {
    name: "calico-sqlite",
    preset: "calico",
    store: Store::Sqlite,
    objects: &[WORKLOADS, POLICIES, ([0, 2, 0], "routing")],
    settings: &[],
};
const CALICO_ETCD: Setup = Setup { name: "calico-etcd", store: Store::Etcd, ..CALICO_SQLITE };
const WEAVE_GOSSIP: Setup = Setup {
    name: "weave-gossip",
    preset: "weave",
    store: Store::Gossip,
    objects: &[WORKLOADS, POLICIES],
    settings: &[],
};
/// One pod has an address from the other node's block.
const BORROWED_ETCD: Setup = Setup {
    name: "borrowed-etcd",
    objects: &[([0, 3, 0], "workloads"), ([0, 3, 0], "policies")],
    ..CALICO_ETCD
};
const EVERY_KEY_ETCD: Setup =
    Setup { name: "every-key-etcd", store: Store::Etcd, settings: EVERY_KEY, ..WEAVE_GOSSIP };
const EVERY_KEY_GOSSIP: Setup = Setup { name: "every-key-gossip", store: Store::Gossip, ..EVERY_KEY_ETCD };

impl Setup {
    fn lab_name(&self) -> String {
        format!("t-stored-{}", self.name)
    }

    fn lab(&self, settings: &[&str]) -> Lab {
        let store = format!("{:?}", self.store).to_lowercase();
        let mut options = vec!["--preset", self.preset, "--store", &store];
        options.extend(["--family", "dual", "--nodes", "2", "--pods", "0"]);
        for setting in settings {
            options.extend(["--set", setting]);
        }
        Lab::named(&programs(), &self.lab_name(), &options)
    }

    fn record(&self, release: Release) {
        let objects = available(self.objects, release);
        if objects.is_empty() {
            return;
        }
        let mut settings = available(self.settings, release);
        if self.store == Store::Gossip {
            // A mesh cannot use node keys, and so has no WireGuard.
            settings.retain(|setting| !setting.contains("nodeKeys") && !setting.contains("\"wireguard\""));
        }
        let lab = self.lab(&settings);
        let mut queries = Vec::new();
        for name in objects {
            // Objects record the file that they came from, which must not be a path of the checkout.
            let copy = lab.file("n1", &format!("{name}.yaml"));
            fs::copy(test_directory().join(format!("stored-objects/{name}.yaml")), &copy).unwrap();
            lab.verb("n1", &["apply", "--wait", "-f", copy.to_str().unwrap()]).ok();
            queries.extend(queries_for(&copy, release));
        }
        if self.name == BORROWED_ETCD.name {
            request_address_of_n2(&lab, "web");
        }
        add_pods(&lab, &["gone@n1", "web@n1", "db@n2"]);
        lab.lab(&["pod", "rm", "gone"]).ok();
        lab.verb("n1", &["delete", "namespace", "deleted"]).ok();
        Recording::of_recorded_release(&test_directory().join("recordings"), self.name, self.store)
            .save(&lab, &queries);
    }

    /// Starts the current agents on each release's recording. They must also apply the recorded policies to new pods.
    fn assert_opens(&self) {
        let _lock = tartan_scenarios::lock();
        let _lab = reserve_lab(&self.lab_name());
        for recording in
            Recording::of_each_release(&test_directory().join("recordings"), self.name, self.store)
        {
            let lab = self.lab(&[]);
            recording.restore(&lab);
            let recorded_addresses = recording.assert_opens(&lab);

            add_pods(&lab, &["client@n1", "stranger@n1", "server@n2"]);
            for pod in ["client", "stranger", "server"] {
                for address in lab.addresses(&format!("default/{pod}")) {
                    assert!(!recorded_addresses.contains(&address.to_string()), "{address} is used twice");
                }
            }
            let [client, stranger, server] =
                ["client", "stranger", "server"].map(|pod| Place::pod(&lab, pod));
            wait_until("the client reaches the server", SETTLE_TIMEOUT, || client.reaches(&server, 9000));
            let has_policy = recording.has_answer("n2 get NetworkPolicy");
            assert_eq!(stranger.reaches(&server, 9001), !has_policy);
        }
    }
}

fn test_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/life")
}

/// Returns the items that a release has.
fn available(items: &[(Release, &'static str)], release: Release) -> Vec<&'static str> {
    items.iter().filter(|(first, _)| *first <= release).map(|(_, item)| *item).collect()
}

/// Returns a query for each kind of object in a file.
fn queries_for(file: &Path, release: Release) -> Vec<String> {
    let mut queries = Vec::new();
    for object in serde_saphyr::from_multiple::<Value>(&fs::read_to_string(file).unwrap()).unwrap() {
        let kind = object["kind"].as_str().unwrap();
        let group = object["apiVersion"].as_str().unwrap().split_once('/');
        // Release 0.1.0 takes no API group.
        let group = if release < [0, 2, 0] { None } else { group };
        let group = group.map(|(group, _)| format!(".{group}")).unwrap_or_default();
        queries.push(format!("n2 get {kind}{group}"));
    }
    queries
}

/// Gives a future pod fixed addresses in the blocks of n2.
fn request_address_of_n2(lab: &Lab, pod: &str) {
    wait_until("n2 has a block of each family", SETTLE_TIMEOUT, || lab.blocks("n1", "n2").len() == 2);
    let tenth = |block: &String| block.parse::<Cidr>().unwrap().nth(10).unwrap();
    let addresses: Vec<_> = lab.blocks("n1", "n2").iter().map(tenth).collect();
    let annotations = json!({"cni.projectcalico.org/ipAddrs": json!(addresses).to_string()});
    let metadata = json!({"name": pod, "labels": {"app": pod}, "annotations": annotations});
    apply(lab, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}).to_string());
}

#[test]
#[ignore = "writes recordings; see \"Releases\" in CONTRIBUTING.md"]
fn record() {
    let numbers: Vec<u32> = recorded_release().split('.').map(|number| number.parse().unwrap()).collect();
    let release = Release::try_from(numbers).unwrap();
    let _lock = tartan_scenarios::lock();
    for setup in [
        FLANNEL_SQLITE,
        CANAL_ETCD,
        CALICO_SQLITE,
        CALICO_ETCD,
        WEAVE_GOSSIP,
        BORROWED_ETCD,
        EVERY_KEY_ETCD,
        EVERY_KEY_GOSSIP,
    ] {
        setup.record(release);
    }
}

#[test]
fn flannel_state_in_sqlite_opens() {
    FLANNEL_SQLITE.assert_opens();
}

#[test]
fn canal_state_in_etcd_opens() {
    CANAL_ETCD.assert_opens();
}

#[test]
fn calico_state_in_sqlite_opens() {
    CALICO_SQLITE.assert_opens();
}

#[test]
fn calico_state_in_etcd_opens() {
    CALICO_ETCD.assert_opens();
}

#[test]
fn weave_state_in_the_mesh_opens() {
    WEAVE_GOSSIP.assert_opens();
}

#[test]
fn borrowed_address_in_etcd_opens() {
    BORROWED_ETCD.assert_opens();
}

#[test]
fn separately_stored_keys_in_etcd_open() {
    EVERY_KEY_ETCD.assert_opens();
}

#[test]
fn separately_stored_keys_in_the_mesh_open() {
    EVERY_KEY_GOSSIP.assert_opens();
}

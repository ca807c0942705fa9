//! Tests of the change feed: agents follow it under load, and recover if its writers fail.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tartan_kubernetes::{Agents, TOKENS, run};
use tartan_objects::apiserver::ID_LABEL;
use tartan_scenarios::{Lab, figures, inside, metrics, previous_release, programs, wait_until};
use tartan_store_kube::{KubeClient, KubeConfig, Resource};

use crate::answers::only_from;
use crate::stage::{SYNC_TIMEOUT, answers, netns, on_newest, wait_for_condition};

const RANGES: [&[&str]; 3] = [&["10.244.1.0/24"], &["10.244.2.0/24"], &["10.244.3.0/24"]];
const NAME: &str = "tartan-change-feed";
const API: &str = "/apis/tartan.dev/v1alpha1";
/// The number of simulated nodes, and of the pods on each.
const PEERS: usize = 20;
const PODS_PER_PEER: usize = 5;
const CHANGES_PER_SECOND: u32 = 100;
const LOAD_TIME: Duration = Duration::from_secs(10);
/// The time within which agents must have the right state after the writers have failed.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

/// A replica of the feed's writer. It runs in the underlay's namespace, with the permissions of the feed's service account.
struct Writer(Child);

impl Writer {
    fn start(lab: &Lab, kubeconfig: &Path) -> Writer {
        let mut command = Command::new(programs().join("tartand"));
        command.arg("change-feed").arg(kubeconfig);
        Writer(inside(&lab.netns("wire"), || command.spawn()).unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        self.0.wait().unwrap();
    }
}

/// Simulated nodes, which exist only as the objects that their agents would publish.
struct Peers {
    client: KubeClient,
    /// The numbers of each node's pods. A pod's position determines its address.
    pods: BTreeMap<usize, [usize; PODS_PER_PEER]>,
    changes: usize,
}

impl Peers {
    fn new(agents: &Agents, lab: &Lab) -> Peers {
        let config = KubeConfig::File(agents.control().folder().join("admin.conf"));
        let client = inside(&lab.netns("control"), || KubeClient::open(&config).unwrap());
        let mut peers = Peers { client, pods: BTreeMap::new(), changes: 0 };
        for peer in 0..PEERS {
            let address = format!("172.30.9.{}/16", peer + 1);
            let node = json!({"id": id(peer), "name": name(peer), "addresses": [address], "mtu": 1500});
            let spec = json!({"node": node, "podCIDRs": [format!("10.244.{}.0/24", 100 + peer)]});
            peers.apply("nodestates", peer, json!({"kind": "NodeState", "spec": spec}));
            peers.replace_pod();
        }
        peers
    }

    fn apply(&self, plural: &'static str, peer: usize, mut object: Value) {
        object["apiVersion"] = "tartan.dev/v1alpha1".into();
        object["metadata"] = json!({"name": name(peer), "labels": {ID_LABEL: id(peer)}});
        self.client.apply(&Resource::custom(API, plural), &name(peer), &object).unwrap();
    }

    /// Replaces one pod by a new pod at the same address.
    fn replace_pod(&mut self) {
        let (peer, position) = (self.changes % PEERS, self.changes / PEERS % PODS_PER_PEER);
        self.changes += 1;
        let pods = self.pods.entry(peer).or_insert(std::array::from_fn(|position| position));
        pods[position] = PODS_PER_PEER + self.changes;
        let entry = |(position, pod): (usize, &usize)| {
            let address = format!("10.244.{}.{}", 100 + peer, 2 + position);
            let pod_name = format!("default/{}-{pod}", name(peer));
            json!({"container": format!("c{pod}"), "interface": "eth0", "pod": pod_name, "network": "default", "addresses": [address]})
        };
        let endpoints: Vec<Value> = pods.iter().enumerate().map(entry).collect();
        self.apply("nodeendpoints", peer, json!({"kind": "NodeEndpoints", "endpoints": endpoints}));
    }

    /// Deletes the NodeEndpoints of a node.
    fn delete(&mut self, peer: usize) {
        assert!(self.client.delete(&Resource::custom(API, "nodeendpoints"), &name(peer), None).unwrap());
        self.pods.remove(&peer);
    }

    /// Returns true if an agent knows exactly the current pods of the simulated nodes.
    fn are_known_to(&self, lab: &Lab, node: &str) -> bool {
        let listed = lab.ask(node, &["pods"]).to_string();
        let known: BTreeSet<&str> =
            listed.split('"').filter_map(|text| text.strip_prefix("default/peer-")).collect();
        let mut current = self.pods.iter().flat_map(|(peer, pods)| pods.map(|pod| format!("{peer}-{pod}")));
        known.len() == self.pods.len() * PODS_PER_PEER && current.all(|pod| known.contains(pod.as_str()))
    }
}

fn name(peer: usize) -> String {
    format!("peer-{peer}")
}

fn id(peer: usize) -> String {
    format!("{:032x}", peer + 1)
}

/// Three agents, two writers, and a connection between the pods `friend` on `n2` and `web` on `n1`.
struct Feed<'a> {
    agents: &'a Agents,
    lab: Lab,
    peers: Peers,
    writers: Vec<Writer>,
    kubeconfig: PathBuf,
    connection: [TcpStream; 2],
}

impl<'a> Feed<'a> {
    fn start(agents: &'a Agents) -> Feed<'a> {
        let lab = Lab::borrowed(&agents.name().to_string());
        lab.configure(
            "n1",
            &format!("metrics_listen = \"unix:{}\"", lab.file("n1", "metrics.sock").display()),
        );
        let kubeconfig = install(agents, &lab);
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        agents.write(&[only_from("friend")]).unwrap();
        wait_until("the friend is allowed", SYNC_TIMEOUT, || answers(&netns(agents, "friend"), web));
        let listener = inside(&netns(agents, "web"), || TcpListener::bind((web, 7000))).unwrap();
        let client = inside(&netns(agents, "friend"), || TcpStream::connect((web, 7000))).unwrap();
        let connection = [client, listener.accept().unwrap().0];
        let peers = Peers::new(agents, &lab);
        let mut feed = Feed { agents, lab, peers, writers: Vec::new(), kubeconfig, connection };
        // The first writer becomes the leader.
        feed.add_writer();
        feed.wait_until_followed();
        feed.add_writer();
        feed
    }

    fn add_writer(&mut self) {
        self.writers.push(Writer::start(&self.lab, &self.kubeconfig));
    }

    fn metric(&self, name: &str) -> f64 {
        metrics::samples(&self.lab.file("n1", "metrics.sock"))[name]
    }

    /// Returns the numbers of events that `n1` has received from its direct watch and from the feed.
    fn events(&self) -> [f64; 2] {
        ["direct", "feed"]
            .map(|source| self.metric(&format!("tartan_remote_pod_events_total{{source=\"{source}\"}}")))
    }

    #[track_caller]
    fn wait_until_followed(&mut self) {
        wait_until("n1 follows the feed", RECOVERY_TIME, || {
            sleep(Duration::from_millis(300));
            self.peers.replace_pod();
            self.metric("tartan_change_feed_active") == 1.0
        });
        self.wait_until_known();
        assert!(!self.lab.status("n1").to_string().contains("ChangeFeed"));
    }

    /// Waits until all agents know the simulated pods, and returns the time that `n1` took. The connection must work meanwhile.
    #[track_caller]
    fn wait_until_known(&self) -> Duration {
        let start = Instant::now();
        let times = ["n1", "n2", "n3"].map(|node| {
            wait_until(
                &format!("{node} knows the pods"),
                RECOVERY_TIME.saturating_sub(start.elapsed()),
                || {
                    self.use_connection();
                    self.peers.are_known_to(&self.lab, node)
                },
            );
            start.elapsed()
        });
        times[0]
    }

    fn use_connection(&self) {
        let [client, server] = &self.connection;
        for (mut from, mut to) in [(client, server), (server, client)] {
            to.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).expect("the established connection works");
        }
    }

    /// Changes pods quickly, and asserts that `n1` receives few events.
    fn assert_few_events(&mut self) {
        let (start, before, first) = (Instant::now(), self.events(), self.peers.changes);
        self.peers.delete(PEERS - 1);
        for number in 0..CHANGES_PER_SECOND * LOAD_TIME.as_secs() as u32 {
            if start.elapsed() > LOAD_TIME {
                break;
            }
            sleep((Duration::from_secs(1) * number / CHANGES_PER_SECOND).saturating_sub(start.elapsed()));
            self.peers.replace_pod();
        }
        let (after, seconds) = (self.events(), start.elapsed().as_secs_f64());
        let events = (after[0] + after[1] - before[0] - before[1]) / seconds;
        let changes = (self.peers.changes - first) as f64 / seconds;
        self.peers.delete(0);
        let delay = self.wait_until_known();
        let figure = format!("{events:.1} events a second; the last deletion arrives after {delay:.1?}");
        figures::row(&format!("{changes:.0} pod changes a second"), &figure, "2 events");
        assert!(changes > 10.0 && events <= 2.0 && self.events()[0] == before[0]);
    }

    /// Makes all writers fail, and asserts that the agents recover and report the failure.
    fn assert_recovery(&mut self, what: &str, fail: impl FnOnce(&mut Feed<'_>)) {
        fail(self);
        (0..PEERS).for_each(|_| self.peers.replace_pod());
        self.peers.delete(1);
        let time = self.wait_until_known();
        figures::row(what, &format!("the agents have the right state after {time:.1?}"), "60 s");
        assert!(wait_for_condition(&self.lab, "n1", "ChangeFeedUnusable").1.contains("not been written"));
    }

    fn assert_frozen_writers_are_bypassed(&mut self) {
        self.assert_recovery("Both writers are frozen", |feed| {
            feed.writers.iter().for_each(|writer| writer.signal(Signal::SIGSTOP));
        });
        self.writers.iter().for_each(|writer| writer.signal(Signal::SIGCONT));
        self.wait_until_followed();
    }

    fn kubectl(&self, words: &str) -> String {
        kubectl(self.agents, words)
    }
}

fn kubectl(agents: &Agents, words: &str) -> String {
    let output = agents.control().kubectl(&words.split(' ').collect::<Vec<_>>()).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().into()
}

/// Creates the manifest's accounts, permissions and the feed's ConfigMap. Returns a kubeconfig for the feed's account.
fn install(agents: &Agents, lab: &Lab) -> PathBuf {
    let mut manifest = Command::new(programs().join("tartan"));
    let manifest = run(manifest.args([
        "manifest",
        "--set=changeFeed=true",
        "--set=admissionPolicy=false",
        "-o",
        "json",
    ]))
    .unwrap();
    let mut objects: Vec<Value> =
        serde_json::from_value(serde_json::from_str::<Value>(&manifest).unwrap()["items"].take()).unwrap();
    let skipped = ["CustomResourceDefinition", "DaemonSet", "Deployment", "Job"];
    objects.retain(|object| !skipped.iter().any(|kind| object["kind"] == *kind));
    agents.write(&objects).unwrap();
    let token = kubectl(agents, &format!("create token {NAME} --namespace tartan-system"));
    let agents_config = std::fs::read_to_string(lab.file("n1", "api.conf")).unwrap();
    let file = lab.file("n1", "feed.conf");
    std::fs::write(&file, agents_config.replace(TOKENS[0], &token)).unwrap();
    file
}

#[test]
fn agents_follow_the_feed_and_bypass_it_while_it_is_frozen() {
    on_newest("feed", &RANGES, &[], |agents| {
        let mut feed = Feed::start(agents);
        for (account, may_write) in [(NAME, "yes"), ("tartan", "no"), ("tartan-installer", "no")] {
            let subject =
                format!("--namespace tartan-system --as system:serviceaccount:tartan-system:{account}");
            let may = |verb: &str| feed.kubectl(&format!("auth can-i {verb} configmap/{NAME} {subject}"));
            assert_eq!(["update", "patch", "delete"].map(may), [may_write, "no", "no"], "{account}");
        }
        feed.assert_few_events();

        // A renamed node briefly has two objects with its ID.
        let metadata = json!({"name": "old-name", "labels": {ID_LABEL: id(2)}});
        agents
            .write(&[
                json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "NodeEndpoints", "metadata": metadata}),
            ])
            .unwrap();
        sleep(Duration::from_secs(2));
        feed.kubectl("delete nodeendpoints old-name");
        wait_until("n1 lists all pods again", SYNC_TIMEOUT, || {
            feed.metric("tartan_change_feed_active") == 0.0
        });
        feed.wait_until_known();
        feed.wait_until_followed();

        // The other writer takes over without a gap.
        let before = feed.events()[0];
        feed.writers.remove(0);
        feed.peers.replace_pod();
        let time = feed.wait_until_known();
        figures::row("The leading writer is killed", &format!("a change arrives after {time:.1?}"), "60 s");
        assert_eq!(feed.events()[0], before);
        feed.add_writer();
        feed.assert_frozen_writers_are_bypassed();

        // Turning the feed off is no failure.
        feed.kubectl(&format!("delete configmap {NAME} --namespace tartan-system"));
        feed.peers.replace_pod();
        assert!(feed.wait_until_known() < SYNC_TIMEOUT);
        assert!(!feed.lab.status("n1").to_string().contains("ChangeFeed"));
    });
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn agents_recover_from_each_failure_beside_an_older_agent() {
    let Some(older) = previous_release::programs() else { return };
    on_newest("feed-soak", &RANGES, &[], |agents| {
        let mut feed = Feed::start(agents);
        feed.lab.end_agent("n3", Signal::SIGTERM);
        feed.lab.start_agent_by(&older.join("tartand"), "n3");
        // The older agent's pods reach the others through the feed.
        agents.add_pod("n3", "older", &[("app", "friend")]).unwrap();
        let web = feed.lab.addresses("default/web")[0];
        wait_until("the older agent's pod is allowed", SYNC_TIMEOUT, || {
            answers(&netns(agents, "older"), web)
        });
        feed.assert_few_events();
        feed.assert_frozen_writers_are_bypassed();

        let wire = feed.lab.netns("wire");
        let nft = |rules: &str| drop(inside(&wire, || run(Command::new("nft").arg(rules))).unwrap());
        feed.assert_recovery("Both writers are cut off", |_| {
            nft("table inet cut { chain out { type filter hook output priority 0; meta l4proto tcp drop; }; }");
        });
        nft("delete table inet cut");
        feed.wait_until_followed();

        feed.assert_recovery("Both writers are killed", |feed| feed.writers.clear());
        feed.add_writer();
        feed.wait_until_followed();
    });
}

//! Tests with real containers, which Debian's podman starts with Tartan's CNI configuration. The user guide is
//! `docs/guides/podman.md`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use tartan_kernel::netns;
use tartan_scenarios::{Lab, Probe, Run, holds_within, lock, run_command, wait_until};

/// Timeout for connecting and for reading a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Moves this thread and its children into a mount namespace with an empty /run, an empty /var/lib, and a pure cgroup v2
/// hierarchy. podman and the CNI library write to host paths that cannot be configured.
fn own_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).expect("root may make a mount namespace");
    let set = |what: Option<&str>, at: &str, flags| {
        mount(what, at, what, flags, None::<&str>).unwrap_or_else(|error| panic!("{at}: {error}"));
    };
    set(None, "/", MsFlags::MS_REC | MsFlags::MS_PRIVATE);
    set(Some("tmpfs"), "/run", MsFlags::empty());
    set(Some("tmpfs"), "/var/lib", MsFlags::empty());
    // crun refuses to run on a machine that mounts both cgroup v1 and v2. On a machine with only v2, the kernel refuses to
    // mount the hierarchy directly on itself, so a tmpfs goes in between.
    set(Some("tmpfs"), "/sys/fs/cgroup", MsFlags::empty());
    set(Some("cgroup2"), "/sys/fs/cgroup", MsFlags::empty());
    fs::create_dir("/run/lock").expect("a new /run is empty");
}

/// podman on a lab node, with its own configuration and storage directories.
struct Podman<'a> {
    lab: &'a Lab,
    node: &'static str,
    folder: PathBuf,
}

impl<'a> Podman<'a> {
    fn set_up(lab: &'a Lab, node: &'static str, place: &Path) -> Podman<'a> {
        let folder = place.join(node);
        fs::create_dir_all(folder.join("net.d")).expect("a folder");
        let podman = Podman { lab, node, folder };
        let text = fs::read_to_string(lab.file(node, "cni/net.d/10-tartan.conflist")).expect("the list");
        let mut list: Value = serde_json::from_str(&text).expect("JSON");
        // Debian 12's podman supports CNI only up to this version.
        list["cniVersion"] = "1.0.0".into();
        list["plugins"][0]["capabilities"] = json!({"portMappings": true});
        podman.write("net.d/10-tartan.conflist", &list.to_string());
        podman.write(
            "containers.conf",
            &format!(
                "[network]\nnetwork_backend = \"cni\"\ndefault_network = \"tartan\"\n\
                 cni_plugin_dirs = [{:?}, \"/usr/lib/cni\"]\nnetwork_config_dir = {:?}\n\
                 [engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"none\"\ntmp_dir = {:?}\n\
                 [containers]\ncgroups = \"disabled\"\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n",
                lab.file(node, "cni/bin"),
                podman.folder.join("net.d"),
                podman.folder.join("tmp"),
            ),
        );
        podman.write(
            "storage.conf",
            &format!(
                "[storage]\ndriver = \"vfs\"\ngraphroot = {:?}\nrunroot = {:?}\n",
                podman.folder.join("root"),
                podman.folder.join("run")
            ),
        );
        podman
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.join(name), text).expect("a file");
    }

    /// Runs `podman …` in the node's network namespace. It stays in the test's mount namespace, where its containers are.
    fn podman(&self, args: &[&str]) -> Run {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.lab.netns(self.node).display())).arg("podman").args(args);
        command.env("CONTAINERS_CONF", self.folder.join("containers.conf"));
        command.env("CONTAINERS_STORAGE_CONF", self.folder.join("storage.conf"));
        run_command(&mut command)
    }

    /// Starts a container with a web server that answers with its pod's name.
    #[track_caller]
    fn run(&self, name: &str, options: &[&str]) {
        let root = self.make_root(name);
        let root = root.to_str().expect("text");
        let (before, after) = (["run", "-d", "--name", name], ["--rootfs", root, "httpd", "-f", "-p", "80"]);
        self.podman(&[&before, options, &after].concat()).ok();
    }

    /// Builds a busybox root file system, so that no registry is needed.
    fn make_root(&self, name: &str) -> PathBuf {
        let root = self.folder.join(format!("{name}.root"));
        for folder in ["bin", "dev", "etc", "proc", "run", "sys", "tmp"] {
            fs::create_dir_all(root.join(folder)).expect("a folder");
        }
        fs::copy("/bin/busybox", root.join("bin/busybox")).expect("Debian's busybox-static");
        for applet in ["httpd", "nc"] {
            symlink("busybox", root.join("bin").join(applet)).expect("a link");
        }
        fs::write(root.join("index.html"), format!("default/{name}\n")).expect("a file");
        root
    }

    /// Returns a container's `NetworkSettings` from `podman inspect`.
    #[track_caller]
    fn network(&self, name: &str) -> Value {
        self.podman(&["inspect", name, "--format", "{{json .NetworkSettings}}"]).ok().json()
    }

    #[track_caller]
    fn container(&self, name: &'static str) -> Place {
        let network = self.network(name);
        let address = |key: &str| network[key].as_str().expect("text").parse().expect("an address");
        Place {
            name: format!("default/{name}"),
            netns: network["SandboxKey"].as_str().expect("a path").into(),
            addresses: ["IPAddress", "GlobalIPv6Address"].map(address).to_vec(),
        }
    }
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        let gone = self.podman(&["rm", "-f", "-a", "-t", "0"]);
        if gone.code != 0 {
            eprintln!("cannot remove the containers of {}: {gone:?}", self.node);
        }
    }
}

/// The name, network namespace and addresses of a pod or container.
struct Place {
    name: String,
    netns: PathBuf,
    addresses: Vec<IpAddr>,
}

impl Place {
    #[track_caller]
    fn pod(lab: &Lab, name: &str) -> Place {
        Place {
            name: format!("default/{name}"),
            netns: lab.netns(&format!("default_{name}")),
            addresses: lab.addresses(&format!("default/{name}")),
        }
    }
}

/// Sends an HTTP request from the namespace `from`, and returns the response. The server is a web server or a lab pod's
/// responder.
#[track_caller]
fn ask(from: &Path, to: SocketAddr) -> String {
    let netns = netns::open(from).expect("a namespace");
    let stream = netns::run_in(netns.as_fd(), || TcpStream::connect_timeout(&to, REQUEST_TIMEOUT));
    let mut stream =
        stream.expect("to enter").unwrap_or_else(|error| panic!("{} to {to}: {error}", from.display()));
    stream.set_read_timeout(Some(REQUEST_TIMEOUT)).expect("a time");
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("to ask");
    let mut answer = String::new();
    // Ignore errors: the server may end with a reset, and the data before it is still valid.
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[track_caller]
fn assert_all_reach_all(places: &[Place]) {
    for (from, to) in places.iter().flat_map(|from| places.iter().map(move |to| (from, to))) {
        assert_eq!(to.addresses.len(), 2);
        for address in &to.addresses {
            let answer = ask(&from.netns, SocketAddr::new(*address, 80));
            assert!(answer.contains(&to.name), "{} to {} at {address}: {answer:?}", from.name, to.name);
        }
    }
}

/// Returns the pods that a node's agent manages, with their addresses.
fn endpoints(lab: &Lab, node: &str) -> Vec<(String, Vec<IpAddr>)> {
    let rows = lab.ask(node, &["endpoints"]);
    let row = |row: &Value| {
        assert_eq!(row["ready"], true, "{row}");
        let pod = row["pod"].as_str().expect("text").to_string();
        (pod, serde_json::from_value(row["addresses"].clone()).expect("addresses"))
    };
    rows.as_array().expect("a list").iter().map(row).collect()
}

#[track_caller]
fn assert_in_blocks(lab: &Lab, node: &str, place: &Place) {
    let rows = lab.ask(node, &["ipam"]);
    let blocks: Vec<tartan_model::Cidr> = rows
        .as_array()
        .expect("a list")
        .iter()
        .map(|row| row["block"].as_str().expect("text").parse().expect("a range"))
        .collect();
    for address in &place.addresses {
        assert!(blocks.iter().any(|block| block.contains(*address)), "{address}: {rows}");
    }
}

/// Returns the state that removing the containers must restore: IPAM data, the node's addresses, and the number of network
/// namespaces.
fn state(lab: &Lab, node: &str) -> (Value, String, usize) {
    let namespaces = fs::read_dir("/run/netns").expect("namespaces").count();
    // The uplink's address is tentative at first, until duplicate address detection ends.
    let addresses = lab.on_node(node, &["ip", "-o", "address"]).replace(" tentative", "");
    (lab.ask(node, &["ipam"]), addresses, namespaces)
}

#[test]
fn containers_reach_pods_and_each_other_through_restarts_and_leave_nothing() {
    let version = run_command(Command::new("podman").arg("--version")).ok().stdout;
    let (major, _) = version.trim_start_matches("podman version ").split_once('.').expect("a version");
    if major.parse::<u32>().expect("a number") >= 5 {
        return println!("SKIPPED: podman 5 has no CNI backend; this test needs Debian 12's podman");
    }
    let _lock = lock();
    own_mounts();
    for attachment in ["attachment=bridge", "attachment=routed"] {
        let folder = tempfile::tempdir().expect("a folder");
        let lab = Lab::beside(
            "t-podman",
            &["--nodes", "2", "--pods", "1", "--family", "dual", "--set", attachment],
        );
        let nodes = ["n1", "n2"];
        let before = nodes.map(|node| state(&lab, node));
        let [first, second] = nodes.map(|node| Podman::set_up(&lab, node, folder.path()));
        first.run("web", &["-p", "8080:80"]);
        second.run("db", &[]);
        let mut places = vec![first.container("web"), second.container("db")];
        places.extend(["p1", "p2"].map(|pod| Place::pod(&lab, pod)));
        assert_all_reach_all(&places);
        for (node, place) in nodes.iter().zip(&places) {
            assert_in_blocks(&lab, node, place);
            assert!(endpoints(&lab, node).contains(&(place.name.clone(), place.addresses.clone())));
        }
        let target = places[3].addresses[0].to_string();
        let said = first.podman(&["exec", "web", "nc", &target, "80"]).ok().stdout;
        assert_eq!(said, format!("default/p2 {}\n", places[0].addresses[0]));
        // The published port reaches the container from every kind of client.
        let node: IpAddr = lab.lab(&["status", "-o", "json"]).ok().json()["nodes"][0]["address"]
            .as_str()
            .expect("text")
            .parse()
            .expect("an address");
        let published = SocketAddr::new(node, 8080);
        for from in ["outside", "n1", "n2"].map(|place| lab.netns(place)).iter().chain([&places[0].netns]) {
            assert!(ask(from, published).contains("default/web"), "from {}", from.display());
        }
        assert!(ask(&lab.netns("n1"), SocketAddr::from(([127, 0, 0, 1], 8080))).contains("default/web"));

        // With nftables guards, the fast path adds its qdisc to a new link after a delay, which can drop a packet.
        wait_until("all links have their qdisc", Duration::from_secs(10), || {
            let has_qdiscs = |node: &&str| {
                let qdiscs = lab.on_node(node, &["tc", "qdisc", "show"]);
                qdiscs.matches("clsact ffff: dev tt").count() == endpoints(&lab, node).len()
            };
            nodes.iter().all(has_qdiscs)
        });
        let probes = places[3]
            .addresses
            .iter()
            .map(|address| Probe::start(&places[0].netns, *address, Duration::from_millis(2)));
        let probes: Vec<Probe> = probes.collect();
        nodes.iter().for_each(|node| drop(lab.lab(&["fault", "add", "kill", node]).ok()));
        assert_all_reach_all(&places);
        // Let the probes run for a while without an agent.
        std::thread::sleep(Duration::from_millis(300));
        lab.lab(&["fault", "clear"]).ok();
        for probe in probes {
            let outcome = probe.finish_after(100);
            assert!(outcome.lost.is_empty(), "{outcome:?}");
        }

        second.podman(&["restart", "-t", "0", "db"]).ok();
        places[1] = second.container("db");
        assert_all_reach_all(&places);
        assert_eq!(endpoints(&lab, "n2").len(), 2);

        first.podman(&["rm", "-f", "-t", "0", "web"]).ok();
        second.podman(&["rm", "-f", "-t", "0", "db"]).ok();
        let after = nodes.map(|node| {
            // The agent deletes links in a batch shortly afterwards. Wait until `tartan plan` is empty.
            wait_for_no_plan(&lab, node);
            state(&lab, node)
        });
        assert_eq!(after, before);
    }
}

/// Waits until a node's agent has no pending changes.
#[track_caller]
fn wait_for_no_plan(lab: &Lab, node: &str) {
    let plan = || lab.ask(node, &["plan"]);
    let is_done = holds_within(Duration::from_secs(5), || plan()["steps"] == json!([]));
    assert!(is_done, "{}", plan());
}

//! Tests that `tartan uninstall` restores the node to its state before the installation.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tartan_kernel::{Rtnl, netns};
use tartan_netlab::down::remove_folder;
use tartan_scenarios::{Host, IN_ANOTHER_ROOT, Lab, Seen, holds_within, programs, run_command, run_plugin};

use crate::{WAIT_TIMEOUT, holds_at_once};

/// Shell script that turns two directories into mount points, and then runs a command. The agent has mounted a BPF file system
/// in one of them. The script keeps only one copy of that mount, as in a container, because a second, hidden copy would make
/// rmdir(2) fail with EBUSY.
const AS_IN_A_CONTAINER: &str = r#"
for folder in "$1" "$2"; do
    mount --rbind "$folder" /mnt || exit
    ! mountpoint -q "$folder/bpf" || umount "$folder/bpf" || exit
    mount --move /mnt "$folder" || exit
done
shift 2 && exec "$@""#;

/// A pod on the node under test. Its network namespace is deleted on drop.
struct Pod(String);

impl Pod {
    #[track_caller]
    fn add(host: &Host<'_>, number: usize) -> Pod {
        let pod = Pod(format!("tartan-test-uninstall-{}-{number}", std::process::id()));
        let made = netns::create(&pod.0).expect("a namespace");
        Rtnl::open_in(made.as_fd())
            .expect("a netlink socket")
            .set_up(&"lo".parse().expect("a name"))
            .expect("up");
        let conf: Value = json!({"cniVersion": "1.1.0", "name": "tartan", "type": "tartan-cni",
            "socket": host.socket(), "network": "default"});
        let mut plugin = Command::new(programs().join("tartan-cni"));
        plugin
            .env_clear()
            .env("CNI_COMMAND", "ADD")
            .env("CNI_CONTAINERID", &pod.0)
            .env("CNI_NETNS", PathBuf::from(netns::DIRECTORY).join(&pod.0))
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", "/nonexistent");
        run_plugin(&mut plugin, &conf).0.ok();
        pod
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        // The namespace may be gone already.
        let _ = netns::remove(&self.0);
    }
}

fn lab(attachment: &str) -> Lab {
    Lab::up(
        "t-uninstall",
        &["--nodes", "1", "--pods", "1", "--family", "dual", "--set", &format!("attachment={attachment}")],
    )
}

#[track_caller]
fn assert_host_restored(before: &Seen, host: &Host<'_>) {
    // A pod's namespace is destroyed some time after its name is removed, because the kernel cleans up the namespaces of all
    // tests one by one.
    let mut difference = String::new();
    let same = holds_within(WAIT_TIMEOUT, || {
        difference = before.difference(&host.seen());
        difference.is_empty()
    });
    assert!(same, "{difference}");
}

fn nodes(lab: &Lab) -> usize {
    lab.ask("n1", &["nodes"]).as_array().map_or(0, Vec::len)
}

#[test]
fn restores_the_host_with_a_running_agent_and_pods() {
    let lab = lab("bridge");
    let mut host = Host::new(&lab);
    let before = host.seen();
    let nothing = host.uninstall(&["--yes"]);
    assert!(nothing.code == 0 && nothing.stdout.contains("Tartan is removed"), "{nothing:?}");
    assert_host_restored(&before, &host);

    host.install();
    let pods = [Pod::add(&host, 1), Pod::add(&host, 2)];
    assert_ne!(before.difference(&host.seen()), "", "an agent leaves traces");
    let there = host.seen();
    let plan = host.uninstall(&["--dry-run", "-o", "json"]).ok().json();
    assert_eq!(plan["agent"], "running");
    assert_eq!(plan["pods"].as_array().map(Vec::len), Some(2), "{plan}");
    assert!(plan["kernel"].to_string().contains("link tartan.1"), "{plan}");
    assert!(plan["settings"].to_string().contains("net/ipv4/ip_forward"), "{plan}");
    assert!(plan["kernel"].to_string().contains("fast path on eth0"), "{plan}");
    assert!(plan["settings"].to_string().contains("nf_conntrack_timestamp"), "{plan}");
    assert!(plan["files"].to_string().contains("10-tartan.conflist"), "{plan}");
    assert!(!plan["files"].to_string().contains("20-other.conflist"), "{plan}");
    let unconfirmed = host.uninstall(&[]);
    assert_eq!(unconfirmed.code, 2, "{unconfirmed:?}");
    assert!(unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    assert_eq!(there.difference(&host.seen()), "", "nothing was confirmed");
    assert_eq!(nodes(&lab), 2);

    let done = host.uninstall(&["--yes", "-o", "json"]).ok().json();
    assert_eq!(done["failed"], json!([]), "{done}");
    assert_eq!(done["blocks"].as_array().map(Vec::len), Some(2), "{done}");
    assert!(holds_at_once("n1 has forgotten it", || nodes(&lab) == 1));
    drop(pods);
    assert_eq!(host.ended(), Some(0));
    assert_host_restored(&before, &host);
    let again = host.uninstall(&["--yes"]);
    assert!(again.code == 0 && again.stdout.contains("Tartan is removed"), "{again:?}");
    assert_host_restored(&before, &host);
}

#[test]
fn the_uplinks_qdisc_stays_if_another_program_added_it_or_uses_it() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    let tc = |host: &Host<'_>, words: &str| {
        run_command(host.command(Path::new("tc")).args(words.split(' '))).ok().stdout
    };
    let install = |host: &mut Host<'_>| {
        host.install();
        assert!(tc(host, "filter show dev eth0 ingress").contains("tartan_uplink"));
    };
    install(&mut host);
    tc(&host, "filter add dev eth0 ingress prio 5 u32 match u32 0 0");
    host.uninstall(&["--yes"]).ok();
    assert_eq!(host.ended(), Some(0));
    let filters = tc(&host, "filter show dev eth0 ingress");
    assert!(filters.contains("u32") && !filters.contains("tartan"), "{filters}");

    tc(&host, "filter del dev eth0 ingress");
    let before = host.seen();
    install(&mut host);
    host.uninstall(&["--yes"]).ok();
    assert_host_restored(&before, &host);
}

#[test]
fn restores_the_host_with_a_dead_agent_and_pods() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    // Create another program's socket in the agent's run directory. Also set sysctls that the kernel changes as a side effect
    // when the agent enables forwarding.
    fs::create_dir(host.path("run")).unwrap();
    let _others = UnixListener::bind(host.path("run/others.sock")).unwrap();
    for setting in [
        "net.ipv4.conf.all.accept_redirects=0",
        "net.ipv4.conf.lo.forwarding=1",
        "net.ipv4.conf.default.forwarding=1",
        "net.ipv6.conf.lo.forwarding=1",
        "net.ipv6.conf.lo.disable_ipv6=1",
    ] {
        lab.on_node("outside", &["sysctl", "-qw", setting]);
    }
    let before = host.seen();
    host.install();
    let pods = [Pod::add(&host, 1), Pod::add(&host, 2)];
    // Without a tunnel device, the node's own addresses are on the loopback interface, which Tartan does not own.
    let pools = "pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]";
    lab.apply("default", &format!("{{{pools}, paths: [direct], attachment: routed}}")).ok();
    assert!(holds_at_once("its addresses are on another link", || {
        let all = lab.on_node("outside", &["ip", "-o", "address", "show", "dev", "lo"]);
        all.contains(" 10.244.") && all.contains(" fd00:10:244:")
    }));
    host.kill();
    assert!(
        host.path("etc/metrics.sock").exists() && host.socket().exists(),
        "a killed agent leaves its sockets behind"
    );
    fs::create_dir(host.path("run/.tartand.sock")).unwrap();
    let plan = host.uninstall(&["--dry-run", "-o", "json"]).ok().json();
    assert_eq!(plan["agent"], "stopped");
    assert!(plan["kernel"].to_string().contains("/128 dev lo"), "{plan}");
    let done = host.uninstall(&["--yes", "-o", "json"]).ok().json();
    assert_eq!(done["failed"], json!([]), "{done}");
    assert_eq!(done["blocks"].as_array().map(Vec::len), Some(2), "{done}");
    assert!(holds_at_once("n1 has forgotten it", || nodes(&lab) == 1));
    assert_host_restored(&before, &host);
    drop(pods);
    let again = host.uninstall(&["--yes"]);
    assert!(again.code == 0 && again.stdout.contains("Tartan is removed"), "{again:?}");
}

#[test]
fn removes_a_partly_deleted_installation() {
    let lab = lab("bridge");
    let mut host = Host::new(&lab);
    let before = host.seen();
    host.install();
    let pod = Pod::add(&host, 1);
    host.kill();
    // Remove the agent's directories and part of its kernel state. Also add other programs' routes, rules and tables, which
    // must stay.
    fs::remove_dir_all(host.path("state")).unwrap();
    remove_folder(&host.path("run")).unwrap();
    lab.on_node("outside", &["nft", "delete", "table", "bridge", "tartan"]);
    lab.on_node("outside", &["ip", "link", "delete", "tartan.1"]);
    lab.on_node("outside", &["ip", "route", "add", "10.9.0.0/16", "dev", "lo", "proto", "116"]);
    lab.on_node(
        "outside",
        &["ip", "route", "add", "10.8.0.0/16", "dev", "lo", "table", "8400", "proto", "116"],
    );
    lab.on_node(
        "outside",
        &["ip", "rule", "add", "priority", "8450", "from", "10.9.0.0/16", "lookup", "8400"],
    );
    lab.on_node(
        "outside",
        &["ip", "-6", "rule", "add", "priority", "8499", "from", "fd09::/64", "lookup", "8400"],
    );
    lab.on_node("outside", &["ip", "route", "add", "10.7.0.0/16", "dev", "lo"]);
    lab.on_node("outside", &["ip", "rule", "add", "priority", "8500", "lookup", "8400"]);
    lab.on_node("outside", &["nft", "add", "table", "inet", "others"]);
    lab.on_node("outside", &["nft", "add", "table", "inet", "tartan-of-tomorrow"]);
    let done = host.uninstall(&["--yes", "-o", "json"]).ok().json();
    assert_eq!(done["failed"], json!([]), "{done}");
    let now = host.seen();
    let difference = before.difference(&now);
    for foreign in ["10.7.0.0/16", "8500:", "table inet others"] {
        assert!(difference.contains(foreign), "{foreign} is gone: {difference}");
    }
    lab.on_node("outside", &["ip", "route", "delete", "10.7.0.0/16", "dev", "lo"]);
    lab.on_node("outside", &["ip", "rule", "delete", "priority", "8500"]);
    lab.on_node("outside", &["nft", "delete", "table", "inet", "others"]);
    // The original sysctl values were lost with the state directory, so the user has to restore them.
    for setting in [
        "net.ipv4.ip_forward=0",
        "net.ipv6.conf.all.forwarding=0",
        "net.ipv6.conf.eth0.accept_ra=1",
        "net.netfilter.nf_conntrack_acct=0",
        "net.netfilter.nf_conntrack_timestamp=0",
        "net.netfilter.nf_conntrack_events=2",
    ] {
        lab.on_node("outside", &["sysctl", "-qw", setting]);
    }
    assert_host_restored(&before, &host);
    drop(pod);
    // The node's entry stays in the store. Another node can remove it after its lease expires.
    assert_eq!(nodes(&lab), 2);
}

#[test]
fn works_with_a_missing_store_and_a_running_agent() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    let before = host.seen();
    host.install();
    let pod = Pod::add(&host, 1);
    let id: Value = serde_json::from_slice(&fs::read(host.path("state/node.json")).unwrap()).unwrap();
    let id = id["id"].as_str().unwrap();
    let away = lab.file("store", "").with_extension("away");
    fs::rename(lab.file("store", ""), &away).unwrap();
    let done = host.uninstall(&["--yes", "-o", "json"]).ok().json();
    assert_eq!(done["failed"], json!([]), "{done}");
    assert!(done["kept"].to_string().contains(&format!("tartan node leave {id}")), "{done}");
    fs::rename(&away, lab.file("store", "")).unwrap();
    assert_eq!(host.ended(), Some(0));
    drop(pod);
    assert_host_restored(&before, &host);
}

/// The etcd store is configured through environment variables, which are not in the configuration file.
#[test]
fn works_with_unreachable_etcd_and_a_dead_agent() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    let before = host.seen();
    host.install();
    host.kill();
    let id: Value = serde_json::from_slice(&fs::read(host.path("state/node.json")).unwrap()).unwrap();
    let leave = format!("tartan node leave {}", id["id"].as_str().unwrap());
    let no_file = host.path("no-ca.pem");
    let plan = |environment: &[(&str, &str)]| {
        let mut command = host.uninstalling(&["--dry-run", "-o", "json"]);
        let plan = run_command(command.envs(environment.iter().copied())).ok().json();
        plan["store"].as_str().map(String::from).unwrap_or_default()
    };
    let etcd = ("TARTAN_STORE", "etcd://127.0.0.1:9");
    let silent = plan(&[etcd]);
    assert!(silent.contains("127.0.0.1:9") && silent.contains(&leave), "{silent}");
    let keyless = plan(&[etcd, ("TARTAN_ETCD_CA", no_file.to_str().unwrap())]);
    assert!(keyless.contains("no-ca.pem") && keyless.contains(&leave), "{keyless}");
    let mut command = host.uninstalling(&["--yes", "-o", "json"]);
    let done = run_command(command.envs([etcd])).ok().json();
    assert!(done["kept"].to_string().contains(&leave), "{done}");
    assert_host_restored(&before, &host);
}

#[test]
fn reports_progress_if_the_agent_is_restarted() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    host.install();
    // Hold the lock as an agent restarted by its supervisor would, before `uninstall` can take it.
    let path = host.path("state/tartand.lock");
    fs::remove_file(&path).unwrap();
    let next = Flock::lock(File::create(&path).unwrap(), FlockArg::LockExclusiveNonblock).unwrap();
    let refused = host.uninstall(&["--yes", "-o", "json"]);
    assert_eq!(refused.code, 3, "{refused:?}");
    assert_eq!(host.ended(), Some(0));
    let told = refused.json();
    assert_eq!(told["blocks"].as_array().map(Vec::len), Some(2), "{told}");
    assert!(told["failed"].to_string().contains("was started again"), "{told}");
    assert!(host.path("net.d/10-tartan.conflist").exists(), "the restarted agent still needs its CNI files");
    assert!(host.path("bin/tartan-cni").exists(), "the restarted agent still needs its CNI files");
    drop(next);
    host.uninstall(&["--yes"]).ok();
    assert!(!host.path("net.d/10-tartan.conflist").exists());
}

#[test]
fn advises_a_rerun_when_interrupted() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    host.install();
    // `uninstall` waits for this lock after the agent has left the cluster.
    let path = host.path("state/tartand.lock");
    fs::remove_file(&path).unwrap();
    let next = Flock::lock(File::create(&path).unwrap(), FlockArg::LockExclusiveNonblock).unwrap();
    let mut command = host.uninstalling(&["--yes"]);
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let uninstall = command.spawn().unwrap();
    assert!(holds_within(WAIT_TIMEOUT, || !host.socket().exists()), "the agent leaves");
    assert_eq!(host.ended(), Some(0));
    kill(Pid::from_raw(uninstall.id() as i32), Signal::SIGINT).unwrap();
    let output = uninstall.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("run the same command again"), "{stderr}");
    drop(next);
    host.uninstall(&["--yes"]).ok();
    assert!(!host.path("net.d/10-tartan.conflist").exists());
}

#[test]
fn refuses_while_a_running_agent_is_unreachable() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    host.install();
    let there = host.seen();
    fs::rename(host.socket(), host.path("etc/away.sock")).unwrap();
    let refused = host.uninstall(&["--yes"]);
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(refused.stderr.contains("stop it first"), "{refused:?}");
    fs::rename(host.path("etc/away.sock"), host.socket()).unwrap();
    assert_eq!(there.difference(&host.seen()), "");
    host.kill();
    host.uninstall(&["--yes"]).ok();
}

/// The Debian package runs `tartan uninstall --package` when it is removed.
#[test]
fn package_removal_skips_an_agent_in_another_root() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    host.install();
    let there = host.seen();
    let uninstall = host.uninstalling(&["--yes", "--package"]);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", IN_ANOTHER_ROOT, "sh"]);
    let refused = run_command(command.arg(uninstall.get_program()).args(uninstall.get_args())).ok();
    assert!(refused.stderr.contains("does not belong to this package"), "{refused:?}");
    assert_eq!(there.difference(&host.seen()), "");
    assert_eq!(host.verb(&["status"]).code, 0);
    host.uninstall(&["--yes", "--package"]).ok();
    assert_eq!(host.ended(), Some(0));
}

/// In a container, the agent's directories are mount points. They are emptied but not removed.
#[test]
fn empties_directories_that_are_mount_points() {
    let lab = lab("routed");
    let mut host = Host::new(&lab);
    host.install();
    host.kill();
    let folders = ["run", "state"].map(|name| host.path(name));
    let uninstall = host.uninstalling(&["--yes", "-o", "json"]);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", AS_IN_A_CONTAINER, "sh"]).args(&folders);
    let done = run_command(command.arg(uninstall.get_program()).args(uninstall.get_args())).ok().json();
    assert_eq!(done["failed"], json!([]), "{done}");
    assert_eq!(done["kept"].to_string().matches("an empty mount point").count(), 2, "{done}");
    for folder in folders {
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0, "{}", folder.display());
    }
}

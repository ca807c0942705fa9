//! Tests whether an agent that runs in a container uses BPF programs or nftables rules as guards.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use nix::mount::{MsFlags, mount, umount};
use tartan_scenarios::{Lab, programs, require_bpf_guards, wait_until};

/// Maximum time for an agent to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a one-node lab whose agent has been killed. Returns `None` if BPF guards are unavailable even outside a container.
fn lab() -> Option<Lab> {
    if !require_bpf_guards() {
        return None;
    }
    let lab = Lab::up("t-guards", &["--nodes", "1", "--pods", "1"]);
    assert_eq!(guards(&lab), "programs");
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    // Unmount the host's BPF file system, because pins in it would outlive the container.
    umount(&lab.file("n1", "bpf")).expect("the agent mounted it");
    Some(lab)
}

fn guards(lab: &Lab) -> String {
    lab.ask("n1", &["status"])["guards"].as_str().expect("text").to_owned()
}

/// A container on the node. Its first process is a shell that runs a script, with the agent's command line as `$1`. Mounts that
/// the host makes later are visible inside.
struct Container(Child);

impl Container {
    fn start(lab: &Lab, script: &str) -> Container {
        let mut command = Command::new(programs().join("tartan"));
        command.args(["lab", "--name", lab.name(), "node", "exec", "n1", "--", "unshare", "--pid"]);
        command.args(["--mount", "--propagation", "slave", "--mount-proc", "--fork", "--kill-child"]);
        let config = lab.file("n1", "tartand.toml");
        let agent = format!("{}/tartand --config {}", programs().display(), config.display());
        command.args(["sh", "-c", script, "sh", &agent]);
        lab.identify("n1", &mut command);
        Container(command.spawn().expect("a container"))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // The container may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A container's mounts, and the BPF programs pinned there, disappear with the container. The node must stay protected after
/// that, so the agent uses nftables rules.
#[test]
fn nftables_guards_are_used_if_pins_would_not_outlive_the_container() {
    let Some(lab) = lab() else { return };
    // A shell is the first process, so the agent's mount namespace is that of its parent.
    let container = Container::start(&lab, "$1 & wait");
    wait_until("the container's agent is healthy", HEALTHY_TIMEOUT, || lab.verb("n1", &["status"]).code == 0);
    let found = guards(&lab);
    drop(container);
    assert_eq!(found, "rules");
    let rules = lab.on_node("n1", &["nft", "list", "table", "inet", "tartan"]);
    assert!(rules.contains("chain pods"), "{rules}");
}

/// Uses the layout of a DaemonSet: /proc/sys is read-only, and the host's sysctls and BPF file system are mounted elsewhere.
#[test]
fn bpf_guards_are_used_if_the_container_mounts_the_hosts_bpffs() {
    let Some(lab) = lab() else { return };
    let (host, settings) = (lab.file("n1", "host-bpf"), lab.file("n1", "host-sysctl"));
    fs::create_dir(&host).expect("a folder");
    fs::create_dir_all(settings.join("net")).expect("a folder");
    mount(Some("bpf"), &host, Some("bpf"), MsFlags::empty(), None::<&str>).expect("a BPF file system");
    let script = format!(
        "set -e
         mount --bind /proc/sys/net {settings}/net
         mount --bind /proc/sys /proc/sys
         mount -o remount,bind,ro /proc/sys
         exec $1 --bpf-dir {host}/tartan --sysctl-dir {settings}",
        settings = settings.display(),
        host = host.display()
    );
    // The previous agent has enabled these sysctls, so reset them.
    lab.on_node("n1", &["sysctl", "-qw", "net.ipv4.ip_forward=0", "net.ipv6.conf.all.forwarding=0"]);
    let container = Container::start(&lab, &script);
    wait_until("the node is healthy", HEALTHY_TIMEOUT, || lab.verb("n1", &["status"]).code == 0);
    assert_eq!(guards(&lab), "programs");
    lab.lab(&["pod", "add", "p2", "--node", "n1"]).ok();
    lab.assert_full(2, &[]);
    assert_eq!(lab.on_node("n1", &["sysctl", "-n", "net.ipv4.ip_forward"]), "1\n");
    drop(container);
    let pins = fs::read_dir(host.join("tartan")).expect("the agent's folder").flatten();
    let names = pins.map(|pin| pin.file_name().to_string_lossy().into_owned());
    assert_eq!(names.filter(|name| name.starts_with("node_")).count(), 2, "the pins outlive the container");
    lab.assert_full(2, &[]);
}

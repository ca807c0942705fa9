//! Installs Tartan on the lab's `outside` host, which starts without it, and takes snapshots of that host's state.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_netlab::down::remove_folder;
use tempfile::TempDir;

use crate::{Lab, Run, inside, programs, run, run_command, wait_until};

/// A script for `unshare --mount sh -c` that runs a command in a chroot, into which all top-level directories of the machine
/// are bind-mounted. This imitates a container that mounts the host's directories.
pub const IN_ANOTHER_ROOT: &str = r#"
mount -t tmpfs tmpfs /mnt || exit
for each in /*; do
    if [ -L "$each" ]; then
        cp -P "$each" /mnt || exit
    elif [ -d "$each" ] && [ "$each" != /mnt ]; then
        mkdir "/mnt$each" && mount --rbind "$each" "/mnt$each" || exit
    fi
done
exec chroot /mnt "$@""#;

/// The lab's `outside` host, used as an additional node with its own temporary directories.
pub struct Host<'a> {
    lab: &'a Lab,
    folder: TempDir,
    agent: Option<Child>,
}

/// A snapshot of a host, taken without Tartan's tools: kernel state as Debian's tools print it, sysctls, and files.
#[derive(Debug, PartialEq, Eq)]
pub struct Seen {
    shown: BTreeMap<&'static str, String>,
    settings: BTreeMap<PathBuf, String>,
    files: Vec<PathBuf>,
}

/// Commands that print the kernel state for a snapshot. Their output is stable: it has names and addresses, but no counters or
/// ages.
const SNAPSHOT_COMMANDS: [&str; 14] = [
    "ip -o link",
    "ip -4 -o address",
    "ip -6 -o address",
    "ip -4 route show table all",
    "ip -6 route show table all",
    "ip -4 rule",
    "ip -6 rule",
    "ip neighbor show nud permanent",
    "bridge fdb",
    "nft list ruleset",
    "ip nexthop",
    "ip netconf",
    "tc qdisc",
    "tc chain show dev eth0 egress",
];

impl<'a> Host<'a> {
    /// Creates the host without Tartan running. Writes the agent's configuration, and the files of another CNI network.
    pub fn new(lab: &'a Lab) -> Host<'a> {
        let folder = tempfile::tempdir().expect("a folder");
        for name in ["etc", "net.d", "bin"] {
            fs::create_dir(folder.path().join(name)).expect("a folder");
        }
        let host = Host { lab, folder, agent: None };
        // Wait for duplicate address detection of the link-local address, which takes the kernel two seconds.
        wait_until("no address of the host is tentative", Duration::from_secs(5), || {
            lab.on_node("outside", &["ip", "-6", "-o", "address", "show", "tentative"]).is_empty()
        });
        let text = format!(
            "node_name = \"visitor\"\nstore = \"sqlite://{}\"\nstate_dir = {:?}\nrun_dir = {:?}\n\
             metrics_listen = \"unix:{}\"\n",
            lab.file("store", "tartan.db").display(),
            host.path("state"),
            host.path("run"),
            host.path("etc/metrics.sock").display(),
        );
        fs::write(host.path("etc/tartand.toml"), text).expect("a file");
        // The configuration and plugin of another CNI network.
        fs::write(host.path("net.d/20-other.conflist"), r#"{"name": "x", "plugins": [{"type": "bridge"}]}"#)
            .expect("a file");
        fs::write(host.path("bin/bridge"), "").expect("a file");
        host
    }

    /// Returns the path of a file in the host's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn netns(&self) -> PathBuf {
        self.lab.netns("outside")
    }

    /// Returns a command that runs in the host's network namespace.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &format!("tartan-{}_outside", self.lab.name())]).arg(program);
        command
    }

    /// Takes a snapshot of the host's current state.
    pub fn seen(&self) -> Seen {
        let show = |ask: &'static str| {
            let (program, args) = ask.split_once(' ').expect("a command");
            let text = run_command(self.command(Path::new(program)).args(args.split(' '))).ok().stdout;
            // The order of neighbors is unstable: it follows a kernel hash table that all namespaces share, and that can be
            // resized.
            let mut lines: Vec<&str> = text.lines().collect();
            if args.starts_with("neighbor") {
                lines.sort_unstable();
            }
            (ask, lines.join("\n"))
        };
        let settings = inside(&self.netns(), || {
            [
                "net/ipv4/conf",
                "net/ipv6/conf",
                "net/ipv4/ip_forward",
                "net/bridge",
                "net/netfilter/nf_conntrack_tcp_be_liberal",
                "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst",
                "net/netfilter/nf_conntrack_acct",
                "net/netfilter/nf_conntrack_events",
                "net/netfilter/nf_conntrack_timestamp",
            ]
            .iter()
            .flat_map(|place| files(&Path::new("/proc/sys").join(place)))
            // Skip `stable_secret`: it is a secret that the kernel generates, and it cannot be read reliably.
            .filter(|path| !path.ends_with("stable_secret"))
            .filter_map(|path| Some((path.clone(), fs::read_to_string(path).ok()?)))
            .collect()
        });
        Seen {
            shown: SNAPSHOT_COMMANDS.into_iter().map(show).collect(),
            settings,
            files: files(self.folder.path()),
        }
    }

    /// Installs the CNI configuration and a placeholder for the plugin, starts the agent, and waits until it is healthy.
    #[track_caller]
    pub fn install(&mut self) {
        let list = r#"{"cniVersion": "1.0.0", "name": "tartan", "plugins": [{"type": "tartan-cni"}, {"type": "portmap"}]}"#;
        fs::write(self.path("net.d/10-tartan.conflist"), list).expect("a file");
        fs::write(self.path("bin/tartan-cni"), "").expect("a file");
        self.start();
    }

    /// Starts the agent and waits until it is healthy.
    #[track_caller]
    pub fn start(&mut self) {
        self.start_with(Stdio::null());
    }

    /// Starts the agent with its log sent to `log`, and waits until it is healthy.
    #[track_caller]
    pub fn start_with(&mut self, log: Stdio) {
        // Do not use `ip netns exec`, which creates a mount namespace. The agent's mounts must be visible on the machine, so
        // that its BPF programs outlive it.
        let mut command = Command::new(programs().join("tartand"));
        command.arg("--config").arg(self.path("etc/tartand.toml")).stderr(log);
        self.agent = Some(inside(&self.netns(), || command.spawn().expect("it starts")));
        wait_until("the visitor is healthy", Duration::from_secs(10), || {
            self.socket().exists() && self.verb(&["status"]).code == 0
        });
    }

    /// The agent's process id.
    pub fn pid(&self) -> i32 {
        self.agent.as_ref().expect("it runs").id() as i32
    }

    /// Returns the path of the agent's API socket.
    pub fn socket(&self) -> PathBuf {
        self.path("run/tartand.sock")
    }

    /// Runs `tartan …` against the host's agent.
    pub fn verb(&self, args: &[&str]) -> Run {
        let socket = self.socket();
        run("tartan", [&["--socket", socket.to_str().expect("text")], args].concat())
    }

    /// Runs `tartan uninstall …` on the host.
    pub fn uninstall(&self, args: &[&str]) -> Run {
        run_command(&mut self.uninstalling(args))
    }

    /// Returns the command `tartan uninstall …` for the host, without starting it.
    pub fn uninstalling(&self, args: &[&str]) -> Command {
        let mut command = self.command(&programs().join("tartan"));
        command.arg("uninstall").arg("--config").arg(self.path("etc/tartand.toml"));
        command.arg("--cni-config").arg(self.path("net.d")).arg("--cni-plugins").arg(self.path("bin"));
        command.args(args);
        command
    }

    /// Kills the agent.
    pub fn kill(&mut self) {
        let mut agent = self.agent.take().expect("it runs");
        kill(Pid::from_raw(agent.id() as i32), Signal::SIGKILL).expect("it is there");
        agent.wait().expect("it ends");
    }

    /// Waits until the agent exits by itself, and returns its exit code.
    #[track_caller]
    pub fn ended(&mut self) -> Option<i32> {
        let mut agent = self.agent.take().expect("it was started");
        wait_until("the agent has ended", Duration::from_secs(5), || matches!(agent.try_wait(), Ok(Some(_))));
        agent.wait().expect("it ended").code()
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            // The agent may have exited already.
            let _ = agent.kill();
            let _ = agent.wait();
        }
        // Remove the run directory first, or the temporary directory could not be deleted.
        let _ = remove_folder(&self.path("run"));
    }
}

impl Seen {
    /// Returns the differences between this snapshot and `now`, one per line.
    pub fn difference(&self, now: &Seen) -> String {
        let mut text = String::new();
        for (ask, old) in &self.shown {
            for line in now.shown[ask].lines().filter(|line| !old.contains(line)) {
                text += &format!("{ask}: unexpected: {line}\n");
            }
            for line in old.lines().filter(|line| !now.shown[ask].contains(line)) {
                text += &format!("{ask}: missing: {line}\n");
            }
        }
        for (path, old) in &self.settings {
            let new = now.settings.get(path);
            if new != Some(old) {
                text += &format!("{}: {new:?}, was {old:?}\n", path.display());
            }
        }
        for path in now.settings.keys().filter(|path| !self.settings.contains_key(*path)) {
            text += &format!("{}: unexpected\n", path.display());
        }
        if self.files != now.files {
            text += &format!("files: {:?}, were {:?}\n", now.files, self.files);
        }
        text
    }
}

/// Returns `place` and all files and directories below it, sorted.
fn files(place: &Path) -> Vec<PathBuf> {
    let mut found = vec![place.to_path_buf()];
    let entries = fs::read_dir(place).into_iter().flatten().flatten();
    for path in entries.map(|entry| entry.path()) {
        found.extend(if path.is_dir() && !path.is_symlink() { files(&path) } else { vec![path] });
    }
    found.sort();
    found
}

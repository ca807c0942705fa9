//! A simulated node, built from Linux namespaces. It runs containerd, and also a kubelet once it has joined a cluster.
//!
//! A node has its own processes, mounts, cgroups and network. Its disk is a tmpfs that survives a reboot of the node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_kernel::netns;
use tartan_netlab::names::LabName;
use tartan_netlab::process::is_in;
use tartan_netlab::programs::spawn_in;
use tartan_netlab::wire::{self, Layout};

use crate::cache::{Cache, Release};
use crate::cgroups;
use crate::command::run;
use crate::cri::Cri;
use crate::daemon::Daemon;
use crate::image::PLAIN;

const START: &str = include_str!("../node/start.sh");
/// Moves the shell into the control groups in `$0`, and then runs its arguments.
const IN_GROUPS: &str = r#"for group in $0; do echo 0 >"$group/cgroup.procs"; done; exec "$@""#;
const PATH: &str = "/run/cache/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The directory in which a node sees the programs built from this workspace.
pub const WORKSPACE: &str = "/run/workspace";
/// Maximum time to wait for containerd to respond after it starts.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to a node. The node need not be running.
#[derive(Debug, Clone)]
pub struct Node {
    lab: LabName,
    cache: Cache,
    name: String,
    index: u32,
}

impl Node {
    /// Returns a handle to the node with this name and this index on the lab's network.
    pub fn new(lab: &LabName, cache: &Cache, name: &str, index: u32) -> Node {
        Node { lab: lab.clone(), cache: cache.clone(), name: name.into(), index }
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of the node's network namespace.
    pub fn netns(&self) -> PathBuf {
        Path::new(netns::DIRECTORY).join(self.lab.netns(&self.name))
    }

    /// Returns the host directory that the node shares. The node sees it as `/run/node`.
    pub fn folder(&self) -> PathBuf {
        self.lab.directory().join(&self.name)
    }

    /// Returns the path through which the host can access the file `path` on the node.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn file(&self, path: &str) -> Result<PathBuf> {
        Ok(PathBuf::from(format!("/proc/{}/root{path}", self.first_process()?)))
    }

    /// Connects the node to the lab's network, starts it, and waits until containerd responds.
    ///
    /// # Errors
    /// Fails without root, or if containerd does not start.
    pub fn boot(&self, layout: Layout) -> Result<()> {
        wire::plug(&self.lab, &self.name, self.index, layout)?;
        let folder = self.folder();
        let disk = folder.join("disk");
        if !disk.exists() {
            fs::create_dir_all(&disk).with_context(|| format!("cannot create {}", disk.display()))?;
            run(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "tmpfs"]).arg(&disk))?;
            self.configure_runtime("/opt/cni/bin", "/etc/cni/net.d")?;
        }
        let groups = cgroups::create(&folder, &self.lab.netns(&self.name))?;
        let groups: Vec<_> = groups.iter().map(|group| group.to_string_lossy()).collect();
        let mut command = Command::new("sh");
        command.args([
            "-ec",
            IN_GROUPS,
            &groups.join(" "),
            "unshare",
            "--cgroup",
            "--mount",
            "--uts",
            "--ipc",
        ]);
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc", "--", "sh", "-c", START, "sh"]);
        command.arg(&folder).arg(&self.name).arg(self.cache.directory(Release::Current));
        command.arg(crate::programs()?).env_clear().env("PATH", PATH).current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(File::create(folder.join("machine.log"))?);
        let mut unshare = spawn_in(netns::open(&self.netns())?.as_fd(), &mut command)?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().context("no output")?).read_line(&mut line)?;
        if line != "ready\n" {
            unshare.kill()?;
            unshare.wait()?;
            let log = fs::read_to_string(folder.join("machine.log"))?;
            bail!("node {} did not start: {}", self.name, log.trim());
        }
        let id = unshare.id();
        let first = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
        fs::write(folder.join("first.pid"), first.trim())?;
        self.wait_for_runtime()
    }

    /// Simulates a power loss: kills the node's processes and removes its network, but keeps its disk.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn halt(&self, layout: Layout) -> Result<()> {
        kill(self.first_process()?, Signal::SIGKILL)?;
        cgroups::remove(&cgroups::of_node(&self.folder()))?;
        wire::unplug(&self.lab, self.index, layout)?;
        Ok(netns::remove(&self.lab.netns(&self.name)).map(drop)?)
    }

    /// Sets the directories in which containerd looks for CNI plugins and their configuration. Takes effect when containerd
    /// next starts.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn configure_runtime(&self, plugins: &str, config: &str) -> Result<()> {
        // Lowering `oom_score_adj` would take more privileges than a lab inside a container has.
        let text = format!(
            r#"version = 3
[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "{PLAIN}"
[plugins."io.containerd.cri.v1.runtime"]
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
[plugins."io.containerd.cri.v1.runtime".cni]
bin_dirs = ["{plugins}"]
conf_dir = "{config}"
"#
        );
        Ok(fs::write(self.folder().join("containerd.toml"), text)?)
    }

    /// Kills `containerd` or `kubelet`, which the node then restarts, and waits until containerd responds. Containers keep
    /// running.
    ///
    /// # Errors
    /// Fails if the program does not exit, or if containerd does not restart.
    pub fn restart(&self, program: &str) -> Result<()> {
        self.daemon(program).end(Signal::SIGKILL)?;
        self.wait_for_runtime()
    }

    fn wait_for_runtime(&self) -> Result<()> {
        let answers = || self.cri().and_then(|cri| cri.status()).is_ok();
        self.daemon("containerd").wait("containerd answers", RUNTIME_TIMEOUT, answers)
    }

    /// Runs a shell script on the node, and returns its output.
    ///
    /// # Errors
    /// Fails if a command of the script fails.
    pub fn shell(&self, script: &str) -> Result<String> {
        run(&mut self.command(&["sh", "-ec", script])?)
    }

    /// Starts a long-running program on the node. `words` holds its path on the node and its arguments. Its log is in the
    /// node's directory.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn spawn(&self, words: &[&str]) -> Result<()> {
        let program = words.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default();
        self.daemon(program).start(&mut self.command(words)?).map(drop)
    }

    /// Sends a signal to all processes of a program.
    ///
    /// # Errors
    /// Fails if the node has no network namespace.
    pub fn signal(&self, program: &str, signal: Signal) -> Result<()> {
        for pid in self.daemon(program).processes()? {
            // The process may have exited in the meantime.
            kill(pid, signal).ok();
        }
        Ok(())
    }

    /// Returns the processes of a program on this node.
    ///
    /// # Errors
    /// Fails if the node has no network namespace.
    pub fn processes(&self, program: &str) -> Result<Vec<Pid>> {
        self.daemon(program).processes()
    }

    /// Connects to the node's container runtime.
    ///
    /// # Errors
    /// Fails if the runtime is unreachable.
    pub fn cri(&self) -> Result<Cri> {
        Cri::connect(&self.file("/run/containerd/containerd.sock")?)
    }

    /// Imports the images of an archive into the node's container runtime.
    ///
    /// # Errors
    /// Fails if the archive cannot be read or imported.
    pub fn import(&self, archive: &Path) -> Result<()> {
        let file = File::open(archive).with_context(|| format!("cannot open {}", archive.display()))?;
        let mut import = self.ctr(&["images", "import", "--local", "-"])?;
        let output = import.stdin(file).stderr(Stdio::piped()).output()?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            bail!("{} cannot be imported: {}", archive.display(), errors.trim());
        }
        Ok(())
    }

    /// Returns the names of the images on the node.
    ///
    /// # Errors
    /// Fails if the runtime does not respond.
    pub fn images(&self) -> Result<BTreeSet<String>> {
        let names = run(&mut self.ctr(&["images", "list", "--quiet"])?)?;
        Ok(names.lines().filter(|name| !name.starts_with("sha256:")).map(str::to_owned).collect())
    }

    /// Tags an image with an additional name.
    ///
    /// # Errors
    /// Fails if the image does not exist.
    pub fn tag(&self, image: &str, name: &str) -> Result<()> {
        run(&mut self.ctr(&["images", "tag", "--force", image, name])?).map(drop)
    }

    /// Returns a command that runs on the node, with `/` as its working directory.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.first_process()?.to_string(), "--mount", "--uts", "--net", "--pid"]);
        command.args(["--wdns=/", "--"]).args(words);
        command.env_clear().env("HOME", "/root").env("PATH", PATH);
        Ok(command)
    }

    /// Returns the path of a process's network namespace. `pid` is in the node's PID namespace, as the runtime reports it.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn netns_of(&self, pid: u32) -> Result<PathBuf> {
        self.file(&format!("/proc/{pid}/ns/net"))
    }

    fn daemon(&self, name: &str) -> Daemon {
        Daemon::new(self.lab.netns(&self.name), &self.folder(), name)
    }

    fn first_process(&self) -> Result<Pid> {
        let text = fs::read_to_string(self.folder().join("first.pid"));
        let pid = text.ok().and_then(|text| text.parse().ok()).map(Pid::from_raw);
        let netns = netns::id(wire::open(&self.lab.netns(&self.name))?.as_fd())?;
        pid.filter(|pid| is_in(*pid, netns)).with_context(|| format!("node {} does not run", self.name))
    }

    fn ctr(&self, arguments: &[&str]) -> Result<Command> {
        self.command(&[&["ctr", "--namespace", "k8s.io"], arguments].concat())
    }
}

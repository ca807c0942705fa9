//! A node: a machine made of namespaces, with containerd, and with a kubelet once it belongs to a cluster.
//!
//! It has its own processes, mounts, control groups and network. Its disk is in memory, and survives a reboot.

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
use crate::command::run;
use crate::cri::Cri;
use crate::daemon::Daemon;
use crate::groups;
use crate::image::PLAIN;

const START: &str = include_str!("../node/start.sh");
/// Moves the shell into the control groups in `$0`, and then runs its arguments.
const IN_GROUPS: &str = r#"for group in $0; do echo 0 >"$group/cgroup.procs"; done; exec "$@""#;
const PATH: &str = "/run/cache/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Where a node has the programs of this workspace.
pub const WORKSPACE: &str = "/run/workspace";
/// How long a runtime may take to answer.
const ANSWER: Duration = Duration::from_secs(30);

/// A node, whether it runs or not.
#[derive(Debug, Clone)]
pub struct Node {
    lab: LabName,
    cache: Cache,
    name: String,
    index: u32,
}

impl Node {
    /// Returns the node with this name, and this index on the lab's wire.
    pub fn new(lab: &LabName, cache: &Cache, name: &str, index: u32) -> Node {
        Node { lab: lab.clone(), cache: cache.clone(), name: name.into(), index }
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its network namespace, as a file.
    pub fn netns(&self) -> PathBuf {
        Path::new(netns::DIRECTORY).join(self.lab.netns(&self.name))
    }

    /// The folder that it shares with the machine of the lab: there it is `/run/node`.
    pub fn folder(&self) -> PathBuf {
        self.lab.directory().join(&self.name)
    }

    /// One of its files, as the machine of the lab sees it.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn file(&self, path: &str) -> Result<PathBuf> {
        Ok(PathBuf::from(format!("/proc/{}/root{path}", self.first_process()?)))
    }

    /// Connects the node to the wire, starts it, and waits until containerd answers.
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
        let groups = groups::create(&folder, &self.lab.netns(&self.name))?;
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

    /// Cuts the node's power: its processes and its network are gone, and its disk stays.
    ///
    /// # Errors
    /// Fails if the node does not run.
    pub fn halt(&self, layout: Layout) -> Result<()> {
        kill(self.first_process()?, Signal::SIGKILL)?;
        groups::remove(&groups::of_node(&self.folder()))?;
        wire::unplug(&self.lab, self.index, layout)?;
        Ok(netns::remove(&self.lab.netns(&self.name)).map(drop)?)
    }

    /// Sets the directories in which containerd looks for CNI plugins and their configuration, from its next start on.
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

    /// Kills `containerd` or `kubelet`, which the node then starts again, and waits until containerd answers. Containers keep running.
    ///
    /// # Errors
    /// Fails if the program does not end, or containerd does not come back.
    pub fn restart(&self, program: &str) -> Result<()> {
        self.daemon(program).end(Signal::SIGKILL)?;
        self.wait_for_runtime()
    }

    fn wait_for_runtime(&self) -> Result<()> {
        let answers = || self.cri().and_then(|cri| cri.status()).is_ok();
        self.daemon("containerd").wait("containerd answers", ANSWER, answers)
    }

    /// Runs a shell script on the node, and returns its output.
    ///
    /// # Errors
    /// Fails if a command of the script fails.
    pub fn shell(&self, script: &str) -> Result<String> {
        run(&mut self.command(&["sh", "-ec", script])?)
    }

    /// Starts another program that runs for long, by its path on the node. Its log is in the node's folder.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn spawn(&self, words: &[&str]) -> Result<()> {
        let program = words.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default();
        self.daemon(program).start(&mut self.command(words)?).map(drop)
    }

    /// Sends a signal to all processes of a program.
    ///
    /// # Errors
    /// When the node has no network namespace.
    pub fn signal(&self, program: &str, signal: Signal) -> Result<()> {
        for pid in self.daemon(program).processes()? {
            // It may have ended since it was looked for.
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

    /// Its container runtime.
    ///
    /// # Errors
    /// When it cannot be reached.
    pub fn cri(&self) -> Result<Cri> {
        Cri::connect(&self.file("/run/containerd/containerd.sock")?)
    }

    /// Gives the runtime the images of an archive.
    ///
    /// # Errors
    /// When the archive cannot be read.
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

    /// The names of its images.
    ///
    /// # Errors
    /// When the runtime does not answer.
    pub fn images(&self) -> Result<BTreeSet<String>> {
        let names = run(&mut self.ctr(&["images", "list", "--quiet"])?)?;
        Ok(names.lines().filter(|name| !name.starts_with("sha256:")).map(str::to_owned).collect())
    }

    /// Gives an image another name.
    ///
    /// # Errors
    /// When there is no such image.
    pub fn tag(&self, image: &str, name: &str) -> Result<()> {
        run(&mut self.ctr(&["images", "tag", "--force", image, name])?).map(drop)
    }

    /// A command that runs on the node, in its first folder.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.first_process()?.to_string(), "--mount", "--uts", "--net", "--pid"]);
        command.args(["--wdns=/", "--"]).args(words);
        command.env_clear().env("HOME", "/root").env("PATH", PATH);
        Ok(command)
    }

    /// The network namespace of a process by the number that it has on the node, which is how the runtime knows it.
    ///
    /// # Errors
    /// When the node does not run.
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

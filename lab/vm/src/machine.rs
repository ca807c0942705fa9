//! A test machine built from namespaces: a Debian file system with separate processes, mounts and network, on the host's
//! kernel.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

use crate::cache::{Cache, Release};
use crate::groups::Groups;
use crate::package::quiet;

const START: &str = include_str!("../machine/start.sh");
const BOOT: &str = include_str!("../machine/boot.sh");
/// A script that joins the machine's cgroups before the machine starts, so that they become the root of its cgroup namespace.
const ENTER: &str = "for group in $CONTROL_GROUPS; do echo $$ >\"$group/cgroup.procs\"; done; exec \"$@\"";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A running machine. Dropping it kills all its processes.
#[derive(Debug)]
pub struct Machine {
    /// The `unshare` process. The machine stops when this process exits.
    unshare: Child,
    /// The host PID of the machine's init process.
    first: u32,
    _place: Option<TempDir>,
    _groups: Groups,
}

impl Machine {
    /// Starts a machine from a cached release. Its writes are discarded when it stops.
    ///
    /// # Errors
    /// Fails if the namespaces or mounts cannot be created. Needs root.
    pub fn start(cache: &Cache, release: Release, name: &str) -> Result<Machine> {
        Machine::begin(cache, release, name, Path::new(""), Groups::default())
    }

    /// Starts a machine that belongs to a site, a group of machines that share the folder `site` as `/site`. The machine gets a
    /// unique machine ID, and the cgroups that Docker and podman need.
    ///
    /// # Errors
    /// Fails in the same cases as [`Machine::start`].
    pub fn start_in_site(cache: &Cache, release: Release, name: &str, site: &Path) -> Result<Machine> {
        let machine = Machine::begin(cache, release, name, site, Groups::make()?)?;
        // machine-id(5): 32 hexadecimal digits.
        fs::write(machine.path("/etc/machine-id"), format!("{:032x}\n", machine.first))?;
        Ok(machine)
    }

    /// Prepares a machine of a site that boots with systemd once [`Machine::power_on`] is called. Its writes stay in the
    /// folder `disk`, and dropping it is a power cut.
    ///
    /// # Errors
    /// Fails in the same cases as [`Machine::start`].
    pub fn with_systemd(cache: &Cache, name: &str, disk: &Path, site: &Path) -> Result<Machine> {
        Machine::spawn(
            BOOT,
            [&cache.tree(Release::TrixieBooted), disk, Path::new(name), site],
            Groups::make_unified()?,
        )
    }

    /// Starts systemd.
    ///
    /// # Errors
    /// Fails if the machine has ended.
    pub fn power_on(&self) -> Result<()> {
        Ok(fs::write(self.path("/run/power"), "")?)
    }

    /// Returns the path of the machine's network namespace.
    pub fn netns(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/net", self.first))
    }

    fn begin(cache: &Cache, release: Release, name: &str, site: &Path, groups: Groups) -> Result<Machine> {
        let place = tempfile::tempdir()?;
        let mut machine =
            Machine::spawn(START, [&cache.tree(release), place.path(), Path::new(name), site], groups)?;
        machine._place = Some(place);
        Ok(machine)
    }

    fn spawn(script: &str, arguments: [&Path; 4], groups: Groups) -> Result<Machine> {
        let mut command = Command::new("setpriv");
        // The machine is killed when this process exits for any reason.
        command.args(["--pdeathsig", "KILL", "--", "sh", "-euc", ENTER, "sh"]);
        command.args(["unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"]);
        command.args(["--fork", "--kill-child", "--", "sh", "-c", script, "sh"]).args(arguments);
        command.env("CONTROL_GROUPS", groups.words());
        let mut unshare =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot start setpriv")?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().context("no output")?).read_line(&mut line)?;
        if line != "ready\n" {
            unshare.kill()?;
            bail!("a machine did not start ({}); see its errors above", unshare.wait()?);
        }
        let id = unshare.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
        let first = children.trim().parse().context("no first process")?;
        Ok(Machine { unshare, first, _place: None, _groups: groups })
    }

    /// Connects two machines with a veth pair. Both ends are named `eth0`, are up, and have no address yet.
    ///
    /// # Errors
    /// Fails if one of the machines already has an `eth0`.
    pub fn connect(&self, other: &Machine) -> Result<()> {
        let ip = |machine: u32, words: &str| {
            let words = format!("--net=/proc/{machine}/ns/net ip link {words}");
            quiet("nsenter", &words.split(' ').map(OsStr::new).collect::<Vec<_>>(), Path::new("/"))
        };
        ip(self.first, &format!("add eth0 type veth peer name eth0 netns {}", other.first))?;
        ip(self.first, "set eth0 up")?;
        ip(other.first, "set eth0 up").map(drop)
    }

    /// Makes this machine a switch, and connects each of the others to it with a veth pair. The links exist as long as this
    /// machine does.
    ///
    /// # Errors
    /// Fails if one of the machines already has an `eth0`.
    pub fn switch<'a>(&self, others: impl IntoIterator<Item = &'a Machine>) -> Result<()> {
        let run = |script: &str| {
            let output = self.run(script)?;
            anyhow::ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        };
        run("ip link add br0 type bridge; ip link set br0 up")?;
        for (number, other) in (1..).zip(others) {
            self.connect(other)?;
            // Rename the link, because the next veth end is also created as eth0.
            run(&format!(
                "ip link set eth0 down; ip link set eth0 name p{number}; ip link set p{number} master br0 up"
            ))?;
        }
        Ok(())
    }

    /// Returns the host path of a file inside the machine.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.first))
    }

    /// Runs a shell script as root on the machine. The script may leave background processes running.
    ///
    /// # Errors
    /// Fails if `nsenter` cannot be started.
    pub fn run(&self, script: &str) -> Result<Output> {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.first.to_string(), "--all", "--root", "--wdns=/", "env", "-i", PATH]);
        command.args(["HOME=/root", "LANG=C.UTF-8", "sh", "-euc", script]);
        command.stdin(Stdio::null()).output().context("cannot start nsenter")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}

//! A machine made of namespaces: Debian's files with processes, mounts and a network of their own, on this machine's kernel.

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
/// Enters the control groups of the machine before it starts: they are the root of what it sees.
const ENTER: &str = "for group in $CONTROL_GROUPS; do echo $$ >\"$group/cgroup.procs\"; done; exec \"$@\"";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A running machine. It ends with this value, and so does everything on it.
#[derive(Debug)]
pub struct Machine {
    /// `unshare`, whose end is that of the machine.
    unshare: Child,
    /// The machine's first process.
    first: u32,
    _place: TempDir,
    _groups: Groups,
}

impl Machine {
    /// Starts a machine with the files of a release that the cache has. What it writes is gone with it.
    ///
    /// # Errors
    /// When the kernel refuses; needs root.
    pub fn start(cache: &Cache, release: Release, name: &str) -> Result<Machine> {
        Machine::begin(cache, release, name, Path::new(""), Groups::default())
    }

    /// Starts a machine of a site: a folder is `/site` on all its machines, each has an id of its own, as real ones have, and what
    /// Docker and podman need to run containers.
    ///
    /// # Errors
    /// As [`Machine::start`].
    pub fn start_in_site(cache: &Cache, release: Release, name: &str, site: &Path) -> Result<Machine> {
        let machine = Machine::begin(cache, release, name, site, Groups::make()?)?;
        // machine-id(5): 32 hexadecimal digits.
        fs::write(machine.path("/etc/machine-id"), format!("{:032x}\n", machine.first))?;
        Ok(machine)
    }

    fn begin(cache: &Cache, release: Release, name: &str, site: &Path, groups: Groups) -> Result<Machine> {
        let place = tempfile::tempdir()?;
        let mut command = Command::new("setpriv");
        // It ends with this process, however that ends.
        command.args(["--pdeathsig", "KILL", "--", "sh", "-euc", ENTER, "sh"]);
        command.args(["unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"]);
        command.args(["--fork", "--kill-child", "--", "sh", "-c", START, "sh"]);
        command.arg(cache.tree(release)).arg(place.path()).arg(name).arg(site);
        command.env("CONTROL_GROUPS", groups.words());
        let mut unshare =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot start setpriv")?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.take().context("no output")?).read_line(&mut line)?;
        if line != "ready\n" {
            unshare.kill()?;
            bail!("a machine did not start ({}); its errors stand above", unshare.wait()?);
        }
        let id = unshare.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
        let first = children.trim().parse().context("no first process")?;
        Ok(Machine { unshare, first, _place: place, _groups: groups })
    }

    /// Lays a wire to another machine. Both ends are called `eth0`, are up, and have no address yet.
    ///
    /// # Errors
    /// When one of them has a wire already.
    pub fn connect(&self, other: &Machine) -> Result<()> {
        let ip = |machine: u32, words: &str| {
            let words = format!("--net=/proc/{machine}/ns/net ip link {words}");
            quiet("nsenter", &words.split(' ').map(OsStr::new).collect::<Vec<_>>(), Path::new("/"))
        };
        ip(self.first, &format!("add eth0 type veth peer name eth0 netns {}", other.first))?;
        ip(self.first, "set eth0 up")?;
        ip(other.first, "set eth0 up").map(drop)
    }

    /// Makes this machine a switch, and lays a wire to each of the others. The wires last as long as this machine.
    ///
    /// # Errors
    /// Fails if one of the machines already has a wire.
    pub fn switch<'a>(&self, others: impl IntoIterator<Item = &'a Machine>) -> Result<()> {
        let run = |script: &str| {
            let output = self.run(script)?;
            anyhow::ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        };
        run("ip link add br0 type bridge; ip link set br0 up")?;
        for (number, other) in (1..).zip(others) {
            self.connect(other)?;
            // The next wire's end is called eth0, too.
            run(&format!(
                "ip link set eth0 down; ip link set eth0 name p{number}; ip link set p{number} master br0 up"
            ))?;
        }
        Ok(())
    }

    /// A path of the machine, as this one sees it.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.first))
    }

    /// Runs a shell script as root, which may leave processes behind.
    ///
    /// # Errors
    /// When it cannot be started.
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

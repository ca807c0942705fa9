//! A lab's datastore: a shared SQLite file, etcd in the namespace of the underlay router, or gossip between the agents.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tartan_kernel::netns::{self, NetnsId};
use tartan_model::Family;

use crate::down::remove_folder;
use crate::error::{Usage, gather, require_root};
use crate::names::{LabName, WIRE};
use crate::programs::spawn_in;
use crate::state::{self, State};
use crate::{process, random, wire};

/// Maximum number of etcd members in a lab.
pub const MAX_MEMBERS: u32 = 5;
/// Client port of the first etcd member. The ports of each further member are 10 higher.
const PORT: u32 = 2379;
/// Maximum times for etcd to become healthy (`START_TIMEOUT`) and to exit (`STOP_TIMEOUT`).
const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one etcd health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of datastore that a lab uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabStore {
    /// A SQLite file that all agents share.
    #[default]
    Sqlite,
    /// etcd with this number of members.
    Etcd(u32),
    /// No central store: the agents form a mesh and exchange state by gossip.
    Gossip,
}

/// One member of a lab's etcd.
struct Member<'a> {
    lab: &'a LabName,
    number: u32,
    address: IpAddr,
}

impl LabStore {
    /// Checks that this store can run on this machine.
    ///
    /// # Errors
    /// Returns [`Usage`] if the member count is out of range or etcd is not installed.
    pub(crate) fn check(self) -> Result<()> {
        let LabStore::Etcd(members) = self else { return Ok(()) };
        if !(1..=MAX_MEMBERS).contains(&members) {
            bail!(Usage(format!("--etcd-members {members}: etcd has 1 to {MAX_MEMBERS} members in a lab")));
        }
        let folders = std::env::var_os("PATH").unwrap_or_default();
        if std::env::split_paths(&folders).any(|folder| folder.join("etcd").is_file()) {
            return Ok(());
        }
        bail!(Usage(
            "etcd is not installed here; install it (Debian: apt-get install etcd-server) or leave out --store etcd".into()
        ))
    }

    /// Returns the store settings for an agent's configuration file. `other` is the address of an existing node, which the
    /// agent contacts to join a gossip mesh.
    ///
    /// # Errors
    /// Fails if the address of the underlay router cannot be computed.
    pub(crate) fn settings(self, lab: &LabName, underlay: Family, other: Option<IpAddr>) -> Result<String> {
        let url = match self {
            LabStore::Sqlite => format!("sqlite://{}", folder(lab).join("tartan.db").display()),
            LabStore::Etcd(_) => {
                let hosts = self.members(lab, underlay)?;
                let hosts: Vec<String> = hosts.iter().map(|member| member.client().to_string()).collect();
                format!("etcd://{}", hosts.join(","))
            }
            LabStore::Gossip => {
                let peers = other.map(|address| format!("peers = [\"{address}\"]\n")).unwrap_or_default();
                return Ok(format!("store = \"gossip\"\npassword_file = {:?}\n{peers}", password(lab)));
            }
        };
        let password = Some(password(lab)).filter(|file| file.exists());
        let password = password.map(|file| format!("password_file = {file:?}\n")).unwrap_or_default();
        Ok(format!("store = {url:?}\n{password}"))
    }

    fn members<'a>(self, lab: &'a LabName, underlay: Family) -> Result<Vec<Member<'a>>> {
        let LabStore::Etcd(members) = self else { return Ok(Vec::new()) };
        let address = wire::Layout::plain(underlay).router(0)?.address();
        Ok((0..members).map(|number| Member { lab, number, address }).collect())
    }

    /// Starts the etcd members that are not running, and waits until all are healthy. For gossip, creates the mesh password.
    ///
    /// # Errors
    /// Fails if a member does not become healthy. The error names the member's log file.
    pub(crate) fn start(self, lab: &LabName, underlay: Family) -> Result<()> {
        if self == LabStore::Gossip {
            return make_password(lab);
        }
        let members = self.members(lab, underlay)?;
        let all: Vec<String> =
            members.iter().map(|member| format!("{}={}", member.name(), url(member.peer()))).collect();
        for member in &members {
            member.start(&all.join(","))?;
        }
        members.iter().try_for_each(Member::wait)
    }
}

/// Stops the lab's etcd.
///
/// # Errors
/// Returns [`Usage`] if the lab does not use etcd. Also fails if a member does not exit.
pub fn stop(lab: &LabName) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    gather("etcd is not completely stopped", etcd_members(&state)?.iter().map(|member| member.end()))
}

/// Starts the lab's etcd.
///
/// # Errors
/// Returns [`Usage`] if the lab does not use etcd. Also fails if a member does not become healthy.
pub fn start(lab: &LabName) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    etcd_members(&state)?;
    state.store.start(lab, state.underlay)
}

/// Deletes all data of the lab's etcd. If etcd was running, it is restarted.
///
/// # Errors
/// Fails in the same cases as [`stop`] and [`start`].
pub fn wipe(lab: &LabName) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    let members = etcd_members(&state)?;
    let ran = members.iter().any(|member| member.pid().is_some());
    gather(
        "etcd is not completely wiped",
        members.iter().map(|member| member.end().and_then(|()| remove_folder(&member.data()))),
    )?;
    if ran { state.store.start(lab, state.underlay) } else { Ok(()) }
}

/// Returns true if the lab's etcd is stopped, so that no agent can be healthy.
pub(crate) fn is_stopped(state: &State) -> bool {
    etcd_members(state).is_ok_and(|members| members.iter().all(|member| member.pid().is_none()))
}

fn etcd_members(state: &State) -> Result<Vec<Member<'_>>> {
    if !matches!(state.store, LabStore::Etcd(_)) {
        let name = &state.name;
        bail!(Usage(format!(
            "lab {name} has no etcd; only a lab on etcd has a store to stop: tartan lab up --store etcd"
        )));
    }
    state.store.members(&state.name, state.underlay)
}

/// Returns the directory of the store's files.
pub(crate) fn folder(lab: &LabName) -> PathBuf {
    lab.directory().join("store")
}

/// Returns the path of the file that holds the mesh password.
fn password(lab: &LabName) -> PathBuf {
    folder(lab).join("password")
}

/// Creates the password that nodes share in a gossip mesh or with the preset `weave`. Keeps an existing password.
pub(crate) fn make_password(lab: &LabName) -> Result<()> {
    let path = password(lab);
    fs::create_dir_all(folder(lab)).with_context(|| format!("cannot create {}", folder(lab).display()))?;
    let mut file = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        other => other.with_context(|| format!("cannot create {}", path.display()))?,
    };
    writeln!(file, "{}", random::hex_digits()?).with_context(|| format!("cannot write {}", path.display()))
}

impl Member<'_> {
    fn name(&self) -> String {
        format!("etcd-{}", self.number + 1)
    }

    fn port(&self, above: u32) -> SocketAddr {
        let port = u16::try_from(PORT + 10 * self.number + above).unwrap_or(u16::MAX);
        SocketAddr::new(self.address, port)
    }

    fn client(&self) -> SocketAddr {
        self.port(0)
    }

    fn peer(&self) -> SocketAddr {
        self.port(1)
    }

    fn data(&self) -> PathBuf {
        folder(self.lab).join(self.name())
    }

    fn pid_file(&self) -> PathBuf {
        self.data().with_extension("pid")
    }

    fn log(&self) -> PathBuf {
        self.data().with_extension("log")
    }

    fn start(&self, cluster: &str) -> Result<()> {
        if self.pid().is_some() {
            return Ok(());
        }
        fs::create_dir_all(folder(self.lab))
            .with_context(|| format!("cannot create {}", folder(self.lab).display()))?;
        let log = OpenOptions::new().create(true).append(true).open(self.log());
        let log = log.with_context(|| format!("cannot open {}", self.log().display()))?;
        let (client, peer) = (url(self.client()), url(self.peer()));
        let mut command = Command::new("etcd");
        command.args(["--name", &self.name(), "--data-dir"]).arg(self.data());
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args([
            "--initial-cluster",
            cluster,
            "--initial-cluster-token",
            &format!("tartan-lab-{}", self.lab),
        ]);
        // A lab needs no durability, so skip fsync. All members run on one machine, so short timeouts are safe.
        command.args(["--unsafe-no-fsync", "--heartbeat-interval", "50", "--election-timeout", "500"]);
        command.args(["--auto-compaction-retention", "1h"]);
        command.current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let settings = std::env::vars_os().map(|(name, _)| name);
        for name in settings.filter(|name| name.to_string_lossy().starts_with("ETCD_")) {
            command.env_remove(name);
        }
        let child = spawn_in(wire::open(&self.lab.netns(WIRE))?.as_fd(), &mut command)?;
        fs::write(self.pid_file(), format!("{}\n", child.id()))
            .with_context(|| format!("cannot write {}", self.pid_file().display()))
    }

    /// Waits until the member reports that it is healthy.
    fn wait(&self) -> Result<()> {
        let serves = process::wait_until(START_TIMEOUT, || self.is_healthy().unwrap_or(false));
        if !serves {
            bail!(
                "{} is not ready after {} s; see {}",
                self.name(),
                START_TIMEOUT.as_secs(),
                self.log().display()
            );
        }
        Ok(())
    }

    fn is_healthy(&self) -> Result<bool> {
        let namespace = wire::open(&self.lab.netns(WIRE))?;
        let mut stream = netns::run_in(namespace.as_fd(), || {
            TcpStream::connect_timeout(&self.client(), HEALTH_CHECK_TIMEOUT)
        })??;
        stream.set_read_timeout(Some(HEALTH_CHECK_TIMEOUT))?;
        stream.write_all(b"GET /health HTTP/1.0\r\nHost: etcd\r\n\r\n")?;
        let mut answer = String::new();
        stream.take(4096).read_to_string(&mut answer)?;
        Ok(answer.contains(r#""health":"true""#))
    }

    fn end(&self) -> Result<()> {
        if let Some(pid) = self.pid()
            && !process::end(pid, self.namespace()?, Signal::SIGTERM, STOP_TIMEOUT)
        {
            bail!("{} (process {pid}) did not exit, even after SIGKILL", self.name());
        }
        match fs::remove_file(self.pid_file()) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", self.pid_file().display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the member's process ID if the member is running.
    fn pid(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.pid_file()).ok()?;
        let pid = Pid::from_raw(text.trim().parse().ok().filter(|pid| *pid > 1)?);
        process::is_in(pid, self.namespace().ok()?).then_some(pid)
    }

    fn namespace(&self) -> Result<NetnsId> {
        Ok(netns::id(wire::open(&self.lab.netns(WIRE))?.as_fd())?)
    }
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

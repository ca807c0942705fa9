//! `tartan mesh` and `tartan encryption`: connect nodes that share their state by gossip, generate the password that encrypts
//! traffic between nodes, and rotate that password without packet loss.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use serde::Serialize;
use tartan_api::mesh::{PasswordTest, PasswordTestRow};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_handshake::{Password, PasswordFile, Rotation};
use tartan_model::NodeName;
use tartan_rpc::RpcError;

use crate::client::agent::Agent;
use crate::input::files::BadInput;
use crate::input::usage::Usage;

/// How long [`connect`] keeps retrying while the node moves to another mesh.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Subcommands of `tartan mesh`.
#[derive(Debug, Subcommand)]
pub(crate) enum MeshVerb {
    /// List the nodes of the mesh, their shares of the address ranges, and what to do about dead nodes
    #[command(after_help = "Example:\n  tartan mesh status")]
    Status,
    /// Connect this node to mesh nodes whose addresses it has not discovered
    #[command(after_help = "Example:\n  tartan mesh connect 192.0.2.7 n8.example:8474")]
    Connect {
        /// The gossip addresses of those nodes
        #[arg(value_name = "HOST[:PORT]", required = true)]
        contacts: Vec<String>,
    },
    /// Remove a node that no longer exists, so that other nodes can reuse its address blocks
    #[command(
        visible_alias = "delete",
        after_help = "\
Examples:
  tartan mesh forget n3
  # a live node: its pods keep running, and their addresses may be reassigned
  tartan mesh forget n3 --force"
    )]
    Forget {
        /// The node's name or ID
        #[arg(id = "forgotten", value_name = "NODE")]
        name: String,
        /// Remove the node even if its agent is running
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// Subcommands of `tartan encryption`, which manage the password that encrypts traffic between nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum EncryptionVerb {
    /// Create a strong password, and print it or write it to a file
    #[command(after_help = "\
Examples:
  tartan encryption password   # prints one
  tartan encryption password /etc/tartan/secrets/encryption/password
  tartan encryption password --next /etc/tartan/secrets/encryption/password

Only root can read the file. Every node needs the same one: copy it to all of them.")]
    Password(PasswordArgs),
    /// Switch this node to the next password if every peer accepts it; the second time, remove the previous one
    #[command(after_help = "\
Examples:
  # on one node; then copy the file to the others
  tartan encryption password --next /etc/tartan/secrets/encryption/password
  tartan encryption rotate   # on every node
  tartan encryption rotate   # on every node once more

No packet is lost. If a peer is not ready, nothing is changed, and the exit code is 1.")]
    Rotate,
}

/// Arguments of `tartan encryption password`.
#[derive(Debug, Args)]
pub(crate) struct PasswordArgs {
    /// The file to write, which must not exist yet
    pub(crate) file: Option<PathBuf>,
    /// Add the next password to the file: the node accepts it from peers, but does not use it yet
    #[arg(long, requires = "file")]
    pub(crate) next: bool,
}

/// Gives the agent the addresses of other mesh nodes, and waits until it is in the same mesh as one of them.
///
/// # Errors
/// Fails if no contact answers. Also fails if the contacts belong to a different mesh, unless `leave_mine` allows this node to
/// leave its current mesh.
pub(crate) fn connect(agent: &Agent, contacts: &[String], leave_mine: bool) -> Result<()> {
    let until = Instant::now() + CONNECT_TIMEOUT;
    loop {
        let request = Request::MeshConnect { contacts: contacts.to_vec(), leave_mine };
        let Err(error) = agent.ask::<()>(&request) else { return Ok(()) };
        // The agent restarts when its node moves to another mesh, so retry on connection errors and temporary failures.
        let passes = error.downcast_ref::<Failure>().map_or(error.is::<RpcError>(), |failure| {
            matches!(failure.code, FailureCode::TryAgain | FailureCode::Stopping)
        });
        if !passes || Instant::now() >= until {
            return Err(error);
        }
        sleep(POLL_INTERVAL);
    }
}

/// A newly generated password, or the path of the file that it was written to.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum NewPassword {
    Printed { password: String },
    Written { file: PathBuf },
}

impl NewPassword {
    /// Formats the result as human-readable text.
    pub(crate) fn text(&self) -> String {
        match self {
            NewPassword::Printed { password } => format!("{password}\n"),
            NewPassword::Written { file } => {
                format!("wrote {}; copy it to the other nodes\n", file.display())
            }
        }
    }
}

/// Generates a random password, and writes it to `file` if one is given. With `next`, adds it to the existing file as the next
/// password.
///
/// # Errors
/// Fails if the file already exists (without `next`), is missing or already has two passwords (with `next`), or cannot be
/// written.
pub(crate) fn password(file: Option<PathBuf>, next: bool) -> Result<NewPassword> {
    let mut random = [0; Password::RANDOM_BYTES];
    getrandom::fill(&mut random).context("cannot get random bytes from the kernel")?;
    let password = Password::generate(&random);
    let Some(file) = file else {
        return Ok(NewPassword::Printed { password: password.text().to_owned() });
    };
    let passwords = match read(&file) {
        Err(error) if is_missing(&error) && !next => PasswordFile::new(password),
        Ok(old) if next => old.prepare(password).ok_or_else(|| {
            let reason = "has two passwords already: finish the change with `tartan encryption rotate` first";
            Usage(format!("{} {reason}", file.display()))
        })?,
        Ok(_) => {
            let instead = "add the next password to the file with --next, or choose another file";
            return Err(Usage(format!("{} exists already: {instead}", file.display())).into());
        }
        Err(error) if is_missing(&error) => {
            return Err(Usage(format!("{} does not exist: omit --next", file.display())).into());
        }
        Err(error) => return Err(error),
    };
    write(&file, &passwords)?;
    Ok(NewPassword::Written { file })
}

/// Result of `tartan encryption rotate`.
#[derive(Debug, Serialize)]
pub(crate) struct Rotated {
    file: PathBuf,
    /// The change made to the password file, or `None` if some peers are not ready.
    action: Option<RotateAction>,
    /// The peers that are not ready for the next rotation step.
    not_ready: Vec<NotReady>,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum RotateAction {
    /// The next password is in use, and the previous one is still accepted.
    Switched,
    /// The previous password is removed.
    Finished,
}

impl RotateAction {
    /// Returns a code and a message if `peer` is not ready for this rotation step.
    fn obstacle(self, peer: &PasswordTestRow) -> Option<(&'static str, &'static str)> {
        match (self, peer.accepts.as_slice()) {
            (RotateAction::Switched, [_, Some(_)]) | (RotateAction::Finished, [Some(1), ..]) => None,
            (RotateAction::Switched, _) => Some((
                "NextPasswordMissing",
                "it does not have the next password: copy the password file to that node",
            )),
            (RotateAction::Finished, _) => Some((
                "PreviousPasswordInUse",
                "it uses the previous password: run `tartan encryption rotate` there first",
            )),
        }
    }
}

#[derive(Debug, Serialize)]
struct NotReady {
    node: NodeName,
    code: String,
    message: String,
}

impl Rotated {
    /// Returns true if the password file was changed.
    pub(crate) fn is_done(&self) -> bool {
        self.action.is_some()
    }

    /// Formats the result as human-readable text.
    pub(crate) fn text(&self) -> String {
        let file = self.file.display();
        match self.action {
            Some(RotateAction::Switched) => format!(
                "this node uses the next password; {file} has the previous one in its second line\n\
                 next: run `tartan encryption rotate` on every other node, then once more on all of them\n"
            ),
            Some(RotateAction::Finished) => format!("the previous password is removed from {file}\n"),
            None => {
                let peers = self.not_ready.iter().map(|peer| format!("  {}: {}\n", peer.node, peer.message));
                format!("{file} is unchanged: these nodes are not ready\n{}", peers.collect::<String>())
            }
        }
    }
}

/// Performs the next step of a password rotation, if every peer is ready for it.
///
/// # Errors
/// Fails if the agent has no password file, if the file has no next password, or if the file cannot be written.
pub(crate) fn rotate(agent: &Agent) -> Result<Rotated> {
    let PasswordTest { file, peers } = agent.ask(&Request::TestPasswords)?;
    let passwords = read(&file)?;
    let (action, new) = match passwords.rotation() {
        Rotation::None => {
            let next = "add one with `tartan encryption password --next` and copy the file to every node";
            return Err(Usage(format!("{} has no next password: {next}", file.display())).into());
        }
        Rotation::Prepared => (RotateAction::Switched, passwords.switch()),
        Rotation::Switched => (RotateAction::Finished, Some(passwords.finish())),
    };
    let not_ready = |peer: &PasswordTestRow| {
        let (code, message) = match &peer.failure {
            Some(failure) => (failure.code.as_str(), failure.message.as_str()),
            None => action.obstacle(peer)?,
        };
        Some(NotReady { node: peer.node.clone(), code: code.into(), message: message.into() })
    };
    let not_ready: Vec<NotReady> = peers.iter().filter_map(not_ready).collect();
    let new = new.filter(|_| not_ready.is_empty());
    if let Some(new) = &new {
        write(&file, new)?;
        // This request makes the agent reread the file immediately, so that the next node to rotate finds this node ready.
        // Otherwise the agent would take up to a second to notice the change.
        let _ = agent.ask::<PasswordTest>(&Request::TestPasswords);
    }
    Ok(Rotated { file, action: new.map(|_| action), not_ready })
}

fn read(path: &Path) -> Result<PasswordFile> {
    let mut bytes = Vec::with_capacity(PasswordFile::MAX + 1);
    File::open(path)
        .and_then(|file| file.take(PasswordFile::MAX as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    let passwords = PasswordFile::parse(&bytes);
    Ok(passwords.map_err(|error| BadInput::File(format!("{}: {error}", path.display())))?)
}

fn is_missing(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Replaces the password file atomically, so that the agent never reads a partial file. Only the owner can read the file.
fn write(path: &Path, passwords: &PasswordFile) -> Result<()> {
    // If the path is a symlink, replace its target and keep the link.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    tartan_files::replace(&path, passwords.text().as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

//! `tartan bundle`: collects a node's diagnostic data in one support archive, without secrets.
//!
//! The archive contains only what this module lists. Only known keys are copied from the configuration. As a precaution,
//! passwords in URLs and this node's configured secrets are also removed from every file.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tartan_api::VERSION;
use tartan_api::rpc::Request;
use tartan_kernel::{Kernel, Marks, netns};
use tartan_objects::object::ObjectKind;
use tartan_rpc::RpcError;

use crate::client::agent::Agent;
use crate::commands::secrets::{Secrets, configuration};
use crate::output::json;

/// Maximum number of bytes that are included from one file (4 MiB). A longer file is cut at the start.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Kernel tables that are read directly from `/proc/net` (proc(5)).
const TABLES: [&str; 6] = ["dev", "route", "ipv6_route", "if_inet6", "arp", "snmp"];

/// The agent, files and network namespace that the archive is collected from.
pub(crate) struct Place {
    pub(crate) agent: Agent,
    pub(crate) config: PathBuf,
    /// The agent's log file, or `None` if the agent does not log to a file.
    pub(crate) log: Option<PathBuf>,
    /// The agent's network namespace, or `None` for this process's namespace.
    pub(crate) netns: Option<PathBuf>,
}

/// One file in the support archive.
pub(crate) struct Part {
    pub(crate) name: String,
    text: String,
}

/// Collects all files of the archive, in order. Data that cannot be collected is replaced by a `.missing` file with the reason.
pub(crate) fn gather(place: &Place) -> Vec<Part> {
    let secrets = Secrets::of(&place.config);
    let mut parts = vec![part("versions.txt", versions())];
    let questions = [
        ("status", Request::Status),
        ("nodes", Request::Nodes),
        ("peers", Request::Peers),
        ("mesh", Request::MeshStatus),
        ("macs", Request::Macs),
        ("endpoints", Request::Endpoints),
        ("ipam", Request::Ipam),
        ("routes", Request::Routes),
        ("bgp-peers", Request::BgpPeers),
        ("bgp-routes", Request::BgpRoutes { range: None }),
        ("denied", Request::Denied),
        ("plan", Request::Plan { objects: Vec::new() }),
    ];
    let objects = ObjectKind::ALL.into_iter().flat_map(|kind| {
        // The name `nodes` is already used for the agent's node list above.
        let name = if kind == ObjectKind::Node { "node-objects" } else { kind.words().get(1).copied()? };
        Some((name, Request::Get { kind, name: None }))
    });
    // If the status request times out, skip the other requests: each would wait another 30 s for the hung agent.
    let mut silent: Option<String> = None;
    for (name, question) in questions.into_iter().chain(objects) {
        let answer = match &silent {
            Some(reason) => Err(anyhow!("{reason}")),
            None => place.agent.ask::<Value>(&question).and_then(|answer| json(&answer)),
        };
        if let (Request::Status, Err(error)) = (&question, &answer)
            && matches!(error.downcast_ref::<RpcError>(), Some(RpcError::Timeout { .. }))
        {
            silent = Some(error.to_string());
        }
        parts.push(part_or_error(&format!("{name}.json"), answer));
    }
    parts.push(part_or_error("tartand.toml", configuration(&place.config)));
    parts.extend(kernel(place));
    if let Some(log) = &place.log {
        parts.push(part_or_error("tartand.log", read_tail(log)));
    }
    for part in &mut parts {
        part.text = secrets.without(&part.text);
    }
    parts
}

/// Writes the archive to a new file that only its owner can read, or to standard output if `path` is `-`.
///
/// # Errors
/// Fails if the file already exists or cannot be written.
pub(crate) fn write(parts: &[Part], path: &Path) -> Result<()> {
    let cannot = || format!("cannot write {}; choose another file", path.display());
    let file = if path == Path::new("-") {
        io::stdout().as_fd().try_clone_to_owned().map(File::from)
    } else {
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
    };
    let file = file.with_context(cannot)?;
    // Use the archive's modification time for all of its entries.
    let time = file.metadata().map_or(0, |metadata| metadata.mtime()).unsigned_abs();
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for part in parts {
        let mut header = tar::Header::new_gnu();
        header.set_size(part.text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(time);
        let name = format!("tartan-bundle/{}", part.name);
        archive.append_data(&mut header, name, part.text.as_bytes()).with_context(cannot)?;
    }
    let mut file: File = archive.into_inner().and_then(GzEncoder::finish).with_context(cannot)?;
    file.flush().with_context(cannot)
}

fn part(name: &str, text: String) -> Part {
    Part { name: name.into(), text }
}

fn part_or_error(name: &str, text: Result<String>) -> Part {
    match text {
        Ok(text) => part(name, text),
        Err(error) => part(&format!("{name}.missing"), format!("{error:#}\n")),
    }
}

fn versions() -> String {
    let system = nix::sys::utsname::uname();
    let word = |text: &std::ffi::OsStr| text.to_string_lossy().into_owned();
    let kernel = system.map(|name| format!("{} {}", word(name.release()), word(name.machine())));
    format!("tartan {VERSION}\nkernel {}\n", kernel.unwrap_or_default())
}

/// Collects Tartan's objects in the kernel, the list of other links, and the tables in `/proc/net`.
fn kernel(place: &Place) -> Vec<Part> {
    let netns = match &place.netns {
        Some(path) => netns::open(path),
        None => netns::current(),
    };
    let netns = match netns {
        Ok(netns) => netns,
        Err(error) => return vec![part("kernel.missing", format!("{error}\n"))],
    };
    let rows = || -> Result<(String, String)> {
        let host = Kernel::open_in(netns.as_fd(), Marks::Node)?.read(&[])?;
        let rows: Vec<_> = host.rows.iter().collect();
        let foreign = host
            .foreign
            .iter()
            .map(|(name, link)| format!("{name} {}\n", if link.up { "up" } else { "down" }));
        Ok((json(&rows)?, foreign.collect()))
    };
    let mut parts = match rows() {
        Ok((ours, foreign)) => {
            vec![part("kernel/ours.json", ours), part("kernel/other-links.txt", foreign)]
        }
        Err(error) => vec![part("kernel/ours.json.missing", format!("{error:#}\n"))],
    };
    let tables = netns::run_in(netns.as_fd(), || {
        TABLES.map(|table| (table, read_tail(&Path::new("/proc/thread-self/net").join(table))))
    });
    match tables {
        Ok(tables) => {
            parts.extend(
                tables.into_iter().map(|(table, text)| part_or_error(&format!("kernel/{table}.txt"), text)),
            );
        }
        Err(error) => parts.push(part("kernel/tables.missing", format!("{error}\n"))),
    }
    parts
}

/// Reads the last `MAX_FILE_BYTES` bytes of a file.
fn read_tail(path: &Path) -> Result<String> {
    let cannot = || format!("cannot read {}", path.display());
    let mut file = File::open(path).with_context(cannot)?;
    let length = file.metadata().with_context(cannot)?.len();
    if length > MAX_FILE_BYTES {
        file.seek(SeekFrom::Start(length - MAX_FILE_BYTES)).with_context(cannot)?;
    }
    let mut bytes = Vec::new();
    let read: io::Result<usize> = file.take(MAX_FILE_BYTES).read_to_end(&mut bytes);
    read.with_context(cannot)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

//! Test helpers for service meshes: unmodified Envoy builds that run in pods, mesh certificates, and an HTTP client.

mod caller;
pub mod config;
mod pki;

use std::fs::{self, OpenOptions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::{holds_within, inside};

pub use caller::Caller;
pub use pki::Pki;

/// The Envoy versions that `cargo xtask envoy` downloads, newest first.
pub const VERSIONS: [&str; 2] = ["1.40.0", "1.36.4"];
/// The directory of the downloaded Envoy binaries, relative to the home directory.
const CACHE: &str = ".cache/tartan-envoy";
/// Maximum time until all of Envoy's listeners accept connections.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const LOG: &str = "log";

/// Returns the path of the Envoy binary of this version. If it is not in the cache, prints that the test is skipped and returns
/// `None`.
pub fn cached(version: &str) -> Option<PathBuf> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let program = home.map(|home| home.join(CACHE).join(version).join("envoy")).filter(|it| it.is_file());
    if program.is_none() {
        println!("SKIPPED: no Envoy {version} in ~/{CACHE}: cargo xtask envoy");
    }
    program
}

/// A running Envoy process, which is killed on drop.
pub struct Envoy {
    process: Child,
    folder: TempDir,
}

impl Envoy {
    /// Starts Envoy in a network namespace, and waits until its listeners accept connections.
    #[track_caller]
    pub fn start(binary: &Path, netns: &Path, config: &Value) -> Envoy {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("envoy.json");
        fs::write(&file, config.to_string()).expect("to write");
        // Envoy reopens its standard output for the access log. Without `append`, the two descriptors would overwrite each
        // other's output.
        let log = OpenOptions::new().create(true).append(true).open(folder.path().join(LOG)).expect("a log");
        let mut command = Command::new(binary);
        command.arg("--config-path").arg(file).args(["--concurrency", "1", "--log-level", "warning"]);
        // Without these flags, Envoy would share memory with other instances on this machine, and buffer its access log for 10
        // s.
        command.args(["--disable-hot-restart", "--file-flush-interval-msec", "20"]);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a descriptor")).stderr(log);
        let process = inside(netns, || command.spawn().expect("Envoy should start"));
        let mut envoy = Envoy { process, folder };
        let listeners = listeners(config);
        let answers = |at: &SocketAddr| TcpStream::connect_timeout(at, CONNECT_TIMEOUT).is_ok();
        let is_ready = holds_within(START_TIMEOUT, || {
            let ended = envoy.process.try_wait().expect("a process");
            assert_eq!(ended, None, "Envoy has ended: {}", envoy.log());
            inside(netns, || listeners.iter().all(answers))
        });
        assert!(is_ready, "{listeners:?} do not answer: {}", envoy.log());
        envoy
    }

    /// Returns Envoy's output so far: its access log and its warnings.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.folder.path().join(LOG)).expect("a log");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        // Ignore errors: Envoy may have exited already, on its own or when the lab was taken down.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("--- the log of an Envoy:\n{}", self.log());
        }
    }
}

/// Returns the addresses at which the configured listeners are reachable from Envoy's own network namespace.
fn listeners(config: &Value) -> Vec<SocketAddr> {
    let called_at = |listener: &Value| {
        let written = &listener["address"]["socket_address"];
        let address: IpAddr = written["address"].as_str()?.parse().ok()?;
        let port = u16::try_from(written["port_value"].as_u64()?).ok()?;
        let address = if address.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address };
        Some(SocketAddr::new(address, port))
    };
    let all = config["static_resources"]["listeners"].as_array().expect("a list of listeners");
    all.iter().filter_map(called_at).collect()
}

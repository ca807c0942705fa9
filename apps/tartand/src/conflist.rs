//! Writes the CNI configuration file for the container runtime of a Kubernetes node.
//!
//! The file marks the node as ready for pods, so the agent writes it only once it can add pods. The file remains when
//! the agent exits, because runtimes cannot delete pods without it.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Map, Value};
use tartan_api::conflist::{self, FILE, PLUGIN};
use tartan_api::rpc::{Answer, Request};
use tartan_model::NetworkName;
use tracing::{info, warn};

use crate::installation::Installation;

/// The ClusterNetwork for pods that do not specify one.
const NETWORK: &str = "default";
/// Interval between two checks of whether the agent is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to wait for the agent's answer to a readiness check.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the written file is checked for damage.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a thread that writes the file as soon as the agent at `socket` can serve a CNI ADD, and restores the file if
/// it is deleted or damaged. The thread ends when the returned sender is dropped.
pub fn keep_written(
    folder: PathBuf,
    socket: PathBuf,
    installation: Installation,
) -> anyhow::Result<Sender<Infallible>> {
    let network: NetworkName = NETWORK.parse()?;
    let (running, stopped) = channel();
    let run = move || {
        let (path, wait) =
            (folder.join(FILE), |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout));
        // An existing file is upgraded without waiting, because the node is already ready and must stay ready.
        while !path.exists() && !is_ready(&socket, &network) {
            if !wait(READY_POLL_INTERVAL) {
                return;
            }
        }
        let mut entry = conflist::entry(NETWORK, &socket);
        entry.insert("alwaysReady".into(), true.into());
        // Remember the last intact file, because it lists the plugins that other programs have chained to Tartan's.
        let (mut intact, mut is_first) = (Value::Null, true);
        loop {
            let found: Value =
                fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
            intact = match has_own_entry(&found) {
                true if !is_first => found.clone(),
                true => with_entry(&found, entry.clone()),
                false if intact.is_null() => conflist::list(entry.clone()),
                false => intact,
            };
            // Replace the file atomically from within its directory. containerd could read a partial file if it were
            // written in place, and does not notice a file that is moved in from another directory.
            let written = (intact != found)
                .then(|| tartan_files::replace(&path, format!("{intact:#}\n").as_bytes(), 0o644));
            let failure =
                written.as_ref().and_then(|outcome| outcome.as_ref().err()).map(ToString::to_string);
            match (installation.set_write_failure(failure.clone()), failure) {
                (true, Some(error)) => warn!("cannot write {}, so no pod can start: {error}", path.display()),
                (_, None) if std::mem::take(&mut is_first) => {
                    info!("container runtimes are configured by {}", path.display())
                }
                (_, None) if written.is_some() => {
                    warn!("restored {}, which was deleted or damaged", path.display())
                }
                _ => {}
            }
            if !wait(CHECK_INTERVAL) {
                return;
            }
        }
    };
    thread::Builder::new().name("conflist".into()).spawn(run).context("cannot start a thread")?;
    Ok(running)
}

fn is_ready(socket: &Path, network: &NetworkName) -> bool {
    let request = Request::Ready { network: network.clone() };
    matches!(tartan_rpc::call(socket, &request, None, TIMEOUT), Ok(Answer::Ok(_)))
}

fn is_own(plugin: &Value) -> bool {
    plugin.get("type").is_some_and(|name| name == PLUGIN)
}

fn has_own_entry(list: &Value) -> bool {
    list.get("plugins").and_then(Value::as_array).is_some_and(|plugins| plugins.iter().any(is_own))
}

/// Returns `list` with Tartan's entry replaced by `entry`. Chained plugins, such as Istio's, are kept.
fn with_entry(list: &Value, entry: Map<String, Value>) -> Value {
    let mut new = list.clone();
    let plugins = new.get_mut("plugins").and_then(Value::as_array_mut).filter(|plugins| plugins.len() > 1);
    match plugins.into_iter().flatten().find(|plugin| is_own(plugin)) {
        Some(own) => *own = entry.into(),
        None => new = conflist::list(entry),
    }
    if let (Some(new), Some(value)) = (new.as_object_mut(), list.get("disableGC")) {
        new.insert("disableGC".into(), value.clone());
    }
    new
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread::sleep;
    use std::time::Instant;

    use tartan_api::rpc::{Failure, FailureCode};
    use tartan_rpc::{Client, Handler, Server};

    use tartan_testkit::wait_until;

    use super::*;

    /// A fake agent that is ready at the third request. It counts the requests at which the file already existed.
    struct SlowAgent {
        file: PathBuf,
        asked: AtomicUsize,
        too_early: AtomicUsize,
    }

    impl Handler for SlowAgent {
        fn handle(&self, _: Request, _: Option<OwnedFd>, _: Client) -> Answer {
            self.too_early.fetch_add(self.file.exists().into(), Ordering::SeqCst);
            if self.asked.fetch_add(1, Ordering::SeqCst) < 2 {
                let message = "no block yet".into();
                return Answer::Error(Failure { code: FailureCode::TryAgain, message });
            }
            Answer::Ok(Value::Null)
        }
    }

    #[test]
    fn the_file_is_written_once_the_agent_is_ready() {
        let folder = tempfile::tempdir().unwrap();
        let (socket, net) = (folder.path().join("tartand.sock"), folder.path().join("net.d"));
        let file = net.join(FILE);
        let late =
            SlowAgent { file: file.clone(), asked: AtomicUsize::new(0), too_early: AtomicUsize::new(0) };
        let late = Arc::new(late);
        let _serving = Server::bind(&socket).unwrap().serve(late.clone()).unwrap();
        let _running = keep_written(net.clone(), socket, Installation::default()).unwrap();
        let until = Instant::now() + Duration::from_secs(30);
        while !file.exists() {
            assert!(Instant::now() < until, "no file after {} answers", late.asked.load(Ordering::SeqCst));
            sleep(Duration::from_millis(10));
        }
        assert_eq!((late.asked.load(Ordering::SeqCst), late.too_early.load(Ordering::SeqCst)), (3, 0));
        let list: Value = serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
        assert_eq!(list["plugins"][0]["type"], "tartan-cni");
        assert_eq!(fs::read_dir(net).unwrap().count(), 1);
    }

    #[test]
    fn an_old_file_is_upgraded_and_a_deleted_one_is_restored_with_its_chained_plugins() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let list = |own: Value| {
            let plugins = [own, serde_json::json!({"type": "istio-cni", "ambient_enabled": true})];
            serde_json::json!({"cniVersion": "0.4.0", "name": "tartan", "plugins": plugins})
        };
        fs::write(&path, list(serde_json::json!({"type": PLUGIN, "socket": "/old"})).to_string()).unwrap();
        let _running = keep_written(folder.path().into(), "/new".into(), Installation::default()).unwrap();
        let mut entry = conflist::entry(NETWORK, Path::new("/new"));
        entry.insert("alwaysReady".into(), true.into());
        let expected = format!("{:#}\n", list(entry.into()));
        let is_written = || fs::read_to_string(&path).is_ok_and(|text| text == expected);
        wait_until("the file is as expected", Duration::from_secs(30), is_written);
        fs::remove_file(&path).unwrap();
        wait_until("the file is as expected", Duration::from_secs(30), is_written);
    }

    #[test]
    fn a_request_to_disable_garbage_collection_is_kept() {
        let list = serde_json::json!({"disableGC": true, "plugins": [{"type": PLUGIN}]});
        assert_eq!(with_entry(&list, conflist::entry(NETWORK, Path::new("/s")))["disableGC"], true);
    }

    #[test]
    fn a_file_that_cannot_be_written_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join(FILE)).unwrap();
        let installation = Installation::with_configs(folder.path());
        let _running = keep_written(folder.path().into(), "/s".into(), installation.clone()).unwrap();
        wait_until("the file is as expected", Duration::from_secs(30), || {
            installation.unwritten_config().is_some()
        });
        fs::remove_dir(folder.path().join(FILE)).unwrap();
        wait_until("the file is as expected", Duration::from_secs(30), || {
            installation.unwritten_config().is_none()
        });
        assert!(folder.path().join(FILE).is_file());
    }
}

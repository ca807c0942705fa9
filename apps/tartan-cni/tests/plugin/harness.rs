//! Test harness that runs the plugin against a mock agent with prepared answers.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tartan_rpc::{Client, Handler, Server, Serving};
use tempfile::TempDir;

/// Exit code and standard output of one run of the plugin.
pub(crate) struct PluginOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
}

impl PluginOutput {
    /// Asserts that the plugin failed, and returns the CNI error code and message.
    pub(crate) fn error(&self) -> (u64, String) {
        assert_eq!(self.code, 1, "{}", self.stdout);
        let error: Value = serde_json::from_str(&self.stdout).unwrap();
        (error["code"].as_u64().unwrap(), error["msg"].as_str().unwrap().into())
    }
}

/// Environment variables and standard input for one run of the plugin.
pub(crate) struct Call {
    variables: Vec<(&'static str, String)>,
    input: Vec<u8>,
}

impl Call {
    pub(crate) fn new(command: &str, conf: &Value) -> Call {
        let set = [
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", "c0ffee"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAMESPACE=team;K8S_POD_NAME=web-0;K8S_POD_UID=7"),
        ];
        Call {
            variables: set.map(|(name, value)| (name, value.to_string())).to_vec(),
            input: serde_json::to_vec(conf).unwrap(),
        }
    }

    pub(crate) fn with(mut self, name: &'static str, value: &str) -> Call {
        self.variables.retain(|(set, _)| *set != name);
        self.variables.push((name, value.into()));
        self
    }

    pub(crate) fn without(mut self, name: &str) -> Call {
        self.variables.retain(|(set, _)| *set != name);
        self
    }

    pub(crate) fn input(mut self, input: impl Into<Vec<u8>>) -> Call {
        self.input = input.into();
        self
    }

    pub(crate) fn run(self) -> PluginOutput {
        self.run_from(Path::new(PLUGIN))
    }

    /// Runs the copy of the plugin at the given path.
    pub(crate) fn run_from(self, plugin: &Path) -> PluginOutput {
        run(Command::new(plugin).env_clear().envs(self.variables), &self.input)
    }
}

/// Path of the plugin's executable.
pub(crate) const PLUGIN: &str = env!("CARGO_BIN_EXE_tartan-cni");

/// Runs the command with `input` on standard input. Asserts that standard error is empty, because podman shows it to the user.
pub(crate) fn run(command: &mut Command, input: &[u8]) -> PluginOutput {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap();
    // Ignore write errors: the plugin closes the pipe when the input exceeds its size limit.
    child.stdin.take().unwrap().write_all(input).ok();
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    PluginOutput { code: output.status.code().unwrap(), stdout: String::from_utf8(output.stdout).unwrap() }
}

/// Request handler of the mock agent. Returns prepared answers and records the requests.
struct MockHandler {
    answer: Box<dyn Fn(&Request) -> Answer + Send + Sync>,
    asked: Mutex<Vec<(Request, Option<u64>)>>,
}

impl Handler for MockHandler {
    fn handle(&self, request: Request, netns: Option<OwnedFd>, _: Client) -> Answer {
        let netns = netns.map(|netns| fs::File::from(netns).metadata().unwrap().ino());
        let answer = (self.answer)(&request);
        self.asked.lock().unwrap().push((request, netns));
        answer
    }
}

pub(crate) struct Agent {
    folder: TempDir,
    handler: Arc<MockHandler>,
    _serving: Serving,
}

impl Agent {
    /// Starts a mock agent that gives the same answer to every request.
    pub(crate) fn answering(answer: Answer) -> Agent {
        Agent::choosing(move |_| answer.clone())
    }

    /// Starts a mock agent that computes each answer from the request.
    pub(crate) fn choosing(answer: impl Fn(&Request) -> Answer + Send + Sync + 'static) -> Agent {
        let folder = tempfile::tempdir().unwrap();
        let (handler, serving) = serve(answer, &folder.path().join("tartand.sock"));
        Agent { folder, handler, _serving: serving }
    }

    /// Starts a mock agent on the given socket path.
    pub(crate) fn answering_at(answer: Answer, socket: &Path) -> Agent {
        let (handler, serving) = serve(move |_| answer.clone(), socket);
        Agent { folder: tempfile::tempdir().unwrap(), handler, _serving: serving }
    }

    pub(crate) fn failing(code: FailureCode, message: &str) -> Agent {
        Agent::answering(Answer::Error(Failure { code, message: message.into() }))
    }

    pub(crate) fn conf(&self, version: &str) -> Value {
        conf(version, self.socket().to_str().unwrap())
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.folder.path().join("tartand.sock")
    }

    pub(crate) fn asked(&self) -> Vec<(Request, Option<u64>)> {
        std::mem::take(&mut self.handler.asked.lock().unwrap())
    }
}

fn serve(
    answer: impl Fn(&Request) -> Answer + Send + Sync + 'static,
    socket: &Path,
) -> (Arc<MockHandler>, Serving) {
    let handler = Arc::new(MockHandler { answer: Box::new(answer), asked: Mutex::default() });
    let server = Server::bind(socket).unwrap();
    (handler.clone(), server.serve(handler).unwrap())
}

pub(crate) fn conf(version: &str, socket: &str) -> Value {
    json!({"cniVersion": version, "name": "tartan", "type": "tartan-cni", "socket": socket, "network": "blue",
        "capabilities": {"portMappings": true}})
}

pub(crate) fn added() -> Answer {
    Answer::Ok(json!({
        "host": {"name": "tt0123456789ab", "mac": "02:00:00:00:00:01"},
        "container": {"name": "eth0", "mac": "02:00:00:00:00:02"},
        "mtu": 1450,
        "ips": [
            {"address": "10.244.1.2/24", "gateway": "10.244.1.1"},
            {"address": "fd00:10:244:1::2/64", "gateway": "fd00:10:244:1::1"},
        ],
        "routes": [{"dst": "0.0.0.0/0", "gw": "10.244.1.1"}, {"dst": "::/0", "gw": "fd00:10:244:1::1"}],
    }))
}

/// A new network namespace that exists until this value is dropped.
pub(crate) struct Netns {
    path: PathBuf,
    pub(crate) inode: u64,
    _thread: Sender<()>,
}

impl Netns {
    pub(crate) fn new() -> Netns {
        let ((said, hear), (keep, end)) = (channel(), channel());
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let own = format!("/proc/{}/task/{}/ns/net", std::process::id(), nix::unistd::gettid());
            said.send(PathBuf::from(own)).unwrap();
            end.recv().ok();
        });
        let path = hear.recv().unwrap();
        Netns { inode: fs::metadata(&path).unwrap().ino(), path, _thread: keep }
    }

    pub(crate) fn text(&self) -> &str {
        self.path.to_str().unwrap()
    }
}

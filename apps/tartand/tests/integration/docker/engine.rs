//! A fake Docker API with canned responses, on a unix socket in the test's temporary directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::spawn;

use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::{Value, json};

/// The API paths with which the agent lists networks and containers.
pub(crate) const NETWORKS: &str = "/networks?filters=%7B%22driver%22%3A%5B%22tartan%22%5D%7D";
pub(crate) const CONTAINERS: &str = "/containers/json?all=1";

pub(crate) struct FakeDocker {
    pub(crate) socket: PathBuf,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    answers: BTreeMap<String, Value>,
    /// The paths whose responses are delayed until the test releases them.
    held: BTreeSet<String>,
    /// True if all new requests block.
    hangs: bool,
    asked: Vec<String>,
    created: Vec<Value>,
    followers: Vec<UnixStream>,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl FakeDocker {
    pub(crate) fn start(folder: &Path) -> FakeDocker {
        let docker = FakeDocker { socket: folder.join("docker-api.sock"), shared: Arc::default() };
        let listener = UnixListener::bind(&docker.socket).unwrap();
        let shared = docker.shared.clone();
        spawn(move || {
            for stream in listener.incoming() {
                let shared = shared.clone();
                spawn(move || serve(&shared, stream.unwrap()));
            }
        });
        docker.set_response(NETWORKS, json!([]));
        docker.set_response(CONTAINERS, json!([]));
        docker.write_pid();
        docker
    }

    fn write_pid(&self) {
        fs::write(self.socket.with_extension("pid"), "1").unwrap();
    }

    /// Sets the response for a path. A GET of a path without a response returns status 404.
    pub(crate) fn set_response(&self, path: &str, answer: Value) {
        self.shared.state().answers.insert(path.into(), answer);
    }

    /// Makes the daemon report one network with these containers attached, each given as (ID, name, endpoint ID).
    pub(crate) fn set_network(&self, network: &str, subnet: &str, containers: &[(&str, &str, &str)]) {
        let held = |(id, name, endpoint): &(&str, &str, &str)| {
            ((*id).to_owned(), json!({"Name": name, "EndpointID": endpoint}))
        };
        let held: serde_json::Map<String, Value> = containers.iter().map(held).collect();
        let ipam = json!({"Driver": "tartan", "Options": null, "Config": [{"Subnet": subnet}]});
        let details =
            json!({"Id": network, "Name": "tartan", "Driver": "tartan", "IPAM": ipam, "Containers": held});
        self.set_response(&format!("/networks/{network}"), details.clone());
        self.set_response(NETWORKS, json!([details]));
    }

    /// Sets the list of containers and their details, each given as (ID, name, state, error, `app` label).
    pub(crate) fn set_containers(&self, containers: &[(&str, &str, &str, &str, &str)]) {
        let listed = |(id, name, state, _, app): &(&str, &str, &str, &str, &str)| {
            json!({"Id": id, "Names": [format!("/{name}")], "State": state, "Labels": {"app": app},
                "NetworkSettings": {"Networks": {"tartan": {"EndpointID": ""}}}})
        };
        self.set_response(CONTAINERS, containers.iter().map(listed).collect());
        for (id, _, _, error, app) in containers {
            let details = json!({"Id": id, "Config": {"Labels": {"app": app}}, "State": {"Error": error},
                "HostConfig": {"RestartPolicy": {"Name": "always"}},
                "NetworkSettings": {"Networks": {"tartan": {"EndpointID": "", "Aliases": null}}}});
            self.set_response(&format!("/containers/{id}/json"), details);
        }
    }

    /// Delays or releases the responses for a path.
    pub(crate) fn set_held(&self, path: &str, is_held: bool) {
        let mut state = self.shared.state();
        if is_held {
            state.held.insert(path.into());
        } else {
            state.held.remove(path);
        }
        self.shared.changed.notify_all();
    }

    /// Blocks all requests, as dockerd does while it starts, or unblocks them.
    pub(crate) fn set_hanging(&self, hangs: bool) {
        self.shared.state().hangs = hangs;
        self.shared.changed.notify_all();
    }

    /// Sends a container event to all event streams.
    pub(crate) fn report(&self, action: &str) {
        self.report_about("container", action);
    }

    /// Sends an event of type `kind`, such as `container` or `network`, to all event streams.
    pub(crate) fn report_about(&self, kind: &str, action: &str) {
        self.send(&json!({"Type": kind, "Action": action}));
    }

    pub(crate) fn send(&self, event: &Value) {
        let event = event.to_string();
        // An agent that has stopped or reconnected may have closed its previous stream by now.
        self.shared
            .state()
            .followers
            .retain_mut(|stream| write!(stream, "{:x}\r\n{event}\r\n", event.len()).is_ok());
    }

    /// Simulates a daemon restart: closes the event streams and rewrites the PID file.
    pub(crate) fn restart(&self) {
        self.shared.state().followers.clear();
        self.write_pid();
    }

    /// Returns the number of requests for a path.
    pub(crate) fn count(&self, path: &str) -> usize {
        self.shared.state().asked.iter().filter(|asked| *asked == path).count()
    }

    /// Returns the bodies of all requests to create a network.
    pub(crate) fn created(&self) -> Vec<Value> {
        self.shared.state().created.clone()
    }
}

fn serve(shared: &Shared, mut stream: UnixStream) {
    let mut lines = BufReader::new(stream.try_clone().unwrap());
    let (mut line, mut length) = (String::new(), 0);
    lines.read_line(&mut line).unwrap();
    loop {
        let mut header = String::new();
        lines.read_line(&mut header).unwrap();
        let Some((name, value)) = header.split_once(':') else { break };
        if name.eq_ignore_ascii_case("content-length") {
            length = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    lines.read_exact(&mut body).unwrap();
    let [method, path, _] = line.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{line:?}") };

    let mut state = shared.state();
    state.asked.push(path.into());
    while state.hangs || state.held.contains(path) {
        shared.changed.wait(&mut state);
    }
    if path.starts_with("/events?") {
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").unwrap();
        state.followers.push(stream);
        return;
    }
    let (status, answer) = match (method, state.answers.get(path).cloned()) {
        ("POST", _) => {
            state.created.push(serde_json::from_slice(&body).unwrap());
            ("201 Created", json!({"Id": "made"}))
        }
        (_, Some(answer)) => ("200 OK", answer),
        (_, None) => ("404 Not Found", json!({"message": "no such thing"})),
    };
    drop(state);
    let answer = answer.to_string();
    // Ignore errors, because the client may have timed out.
    let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{answer}", answer.len());
}

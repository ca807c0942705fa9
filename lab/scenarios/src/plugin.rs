//! Calls the CNI plugin directly, as a container runtime would.

use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use serde_json::{Value, json};
use tartan_kernel::netns;

use crate::{Lab, Run, interrupt, programs};

/// A simulated container for CNI calls, with its own network namespace.
pub struct Container {
    id: String,
    name: String,
    socket: PathBuf,
    interface: String,
    /// The name of the CNI configuration list, which is the runtime's name for the network.
    list: String,
    network: String,
    /// True if this value owns the network namespace and removes it on drop.
    first: bool,
}

impl Container {
    /// Creates the network namespace of a container on a lab node.
    pub fn make(lab: &Lab, node: &str, number: usize) -> Container {
        let _cleanup_guard = interrupt::defer_cleanup();
        let name = format!("tartan-{}_test_c{number}", lab.name());
        netns::create(&name).expect("a namespace");
        let id = format!("c{number:04}-{}", Pid::this());
        let [interface, list, network] = ["eth0", "tartan", "default"].map(String::from);
        Container { id, name, socket: lab.file(node, "tartand.sock"), interface, list, network, first: true }
    }

    /// Returns a handle for another interface of the same container. `network` is Tartan's name for the network, and `list` is
    /// the runtime's.
    pub fn beside(&self, interface: &str, network: &str, list: &str) -> Container {
        let (id, name, socket) = (self.id.clone(), self.name.clone(), self.socket.clone());
        let [interface, network, list] = [interface, network, list].map(String::from);
        Container { id, name, socket, interface, list, network, first: false }
    }

    /// Changes the Tartan network that the container is attached to in later CNI calls.
    pub fn into_network(mut self, network: &str) -> Container {
        self.network = network.into();
        self
    }

    /// Runs `ip` in the container's network namespace and returns its output. Panics on failure.
    #[track_caller]
    pub fn ip(&self, args: &str) -> String {
        let mut command = Command::new("ip");
        crate::run_command(command.args(["-n", &self.name]).args(args.split(' '))).ok().stdout
    }

    /// Returns true if `address` answers a ping from the container's address `source` within one second.
    pub fn pings(&self, source: &str, address: &str) -> bool {
        let mut command = Command::new("ip");
        let ping = ["ping", "-n", "-q", "-c", "1", "-W", "1", "-I", source, address];
        crate::run_command(command.args(["netns", "exec", &self.name]).args(ping)).code == 0
    }

    /// Deletes the container's network namespace, and creates a new one with the same name.
    pub fn renew(&self) {
        netns::remove(&self.name).expect("the namespace should exist");
        netns::create(&self.name).expect("a namespace");
    }

    /// Calls the CNI plugin with additional keys in its configuration.
    pub fn call_with(&self, command: &str, more: &[(&str, Value)]) -> Run {
        let mut conf = self.conf();
        more.iter().for_each(|(key, value)| conf[*key] = value.clone());
        run_plugin(&mut self.command(command), &conf).0
    }

    /// Returns the container ID.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the path of the container's network namespace.
    pub fn netns(&self) -> PathBuf {
        Path::new(netns::DIRECTORY).join(&self.name)
    }

    /// Calls the CNI plugin, and returns its result and how long it took, including process startup.
    pub fn call(&self, command: &str) -> (Run, Duration) {
        run_plugin(&mut self.command(command), &self.conf())
    }

    /// Returns the command that runs the CNI plugin, with the `CNI_*` environment variables for this container.
    pub fn command(&self, command: &str) -> Command {
        let mut plugin = Command::new(programs().join("tartan-cni"));
        plugin
            .env_clear()
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", &self.id)
            .env("CNI_NETNS", self.netns())
            .env("CNI_IFNAME", &self.interface)
            .env("CNI_PATH", "/nonexistent");
        plugin
    }

    /// Returns the network configuration that the plugin reads from its standard input.
    pub fn conf(&self) -> Value {
        json!({"cniVersion": "1.1.0", "name": self.list, "type": "tartan-cni", "socket": self.socket,
            "network": self.network})
    }

    /// Runs CNI ADD and returns its result. Panics on failure.
    #[track_caller]
    pub fn add(&self) -> Value {
        self.call("ADD").0.ok().json()
    }

    /// Adds the container as a pod in the namespace `default`, and returns its addresses. The pod's `app` label is its name
    /// without trailing digits. It requests `addresses`, or lets IPAM choose if that is empty.
    #[track_caller]
    pub fn add_as(&self, name: &str, addresses: &[IpAddr]) -> Vec<IpAddr> {
        let (mut conf, app) = (self.conf(), name.trim_end_matches(char::is_numeric));
        conf["args"] = json!({"cni": {"labels": [{"key": "app", "value": app}]}});
        if !addresses.is_empty() {
            conf["args"]["cni"]["ips"] = json!(addresses);
        }
        let mut command = self.command("ADD");
        command.env("CNI_ARGS", format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={name}"));
        let result = run_plugin(&mut command, &conf).0.ok().json();
        let address = |ip: &Value| ip["address"].as_str()?.split('/').next()?.parse().ok();
        result["ips"]
            .as_array()
            .expect("addresses")
            .iter()
            .map(|ip| address(ip).expect("an address"))
            .collect()
    }

    /// Runs CNI DEL. Panics on failure.
    #[track_caller]
    pub fn del(&self) {
        self.call("DEL").0.ok();
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if self.first {
            // Ignore errors: the namespace may be gone already.
            let _ = netns::remove(&self.name);
        }
    }
}

/// Runs a CNI plugin with `conf` on its standard input, and returns its result and how long it took.
pub fn run_plugin(command: &mut Command, conf: &Value) -> (Run, Duration) {
    let _cleanup_guard = interrupt::defer_cleanup();
    let start = Instant::now();
    let output = start_plugin(command, conf).wait_with_output().expect("the plugin ends");
    (output.into(), start.elapsed())
}

/// Starts a CNI plugin with `conf` on its standard input, without waiting for it.
pub fn start_plugin(command: &mut Command, conf: &Value) -> Child {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the plugin starts");
    // Ignore write errors: a plugin that exits early reports the reason in its output.
    let _ = child.stdin.take().expect("a pipe").write_all(conf.to_string().as_bytes());
    child
}

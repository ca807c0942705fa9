//! The API server, the proxy in front of it, and kubectl. In a [`Cluster`](crate::Cluster) kubeadm runs the API server; for
//! [`Agents`](crate::Agents) it is a plain process that this module starts.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::json;
use tartan_kernel::netns;
use tartan_netlab::names::{LabName, WIRE};
use tartan_netlab::wire::{self, Layout};

use crate::cache::{Cache, Release};
use crate::daemon::Daemon;
use crate::pki::{self, Authority, Subject};

/// The names of the simulated machines that run the control plane and the proxy.
pub(crate) const CONTROL_MACHINE: &str = "control";
const PROXY_MACHINE: &str = "proxy";
/// The Service CIDR. Its first address belongs to the API server.
const SERVICES: &str = "10.96.0.0/16";
const API_SERVICE: &str = "10.96.0.1";
/// The address that etcd listens on, in the control plane's network namespace.
const ETCD: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 2379);
/// The port of the API server. The proxy listens on the same port at its own address.
pub(crate) const PORT: u16 = 6443;
/// The node indexes that determine the addresses of the control plane and of the proxy.
pub(crate) const INDEX: u32 = 0;
const PROXY_INDEX: u32 = 249;
/// Bearer tokens for agents that run outside pods: the initial token, and a replacement for testing renewal.
pub const TOKENS: [&str; 2] = ["lab-agent", "lab-agent-renewed"];
/// The group of the agents' service accounts. The audit log records only this group's requests.
const ACCOUNTS: &str = "system:serviceaccounts:tartan-system";
/// Maximum time for etcd or the API server to start on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);

/// The control plane of a cluster.
#[derive(Debug, Clone)]
pub struct Control {
    pub(crate) lab: LabName,
    pub(crate) cache: Cache,
    pub(crate) version: Release,
    pub(crate) layout: Layout,
}

/// A program of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlProgram {
    /// etcd, which stores all objects.
    Etcd,
    /// kube-apiserver, which serves the objects.
    ApiServer,
    /// The fault-injecting proxy that agents connect to instead of the API server.
    Proxy,
}

impl Control {
    /// Creates the machine and the certificates for an API server without kubeadm.
    pub(crate) fn prepare(&self, authority: &Authority) -> Result<()> {
        wire::plug(&self.lab, CONTROL_MACHINE, INDEX, self.layout)?;
        let folder = self.folder();
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let names = [
            "kubernetes".to_owned(),
            "kubernetes.default".into(),
            "kubernetes.default.svc".into(),
            "localhost".into(),
            "127.0.0.1".into(),
            API_SERVICE.into(),
            self.server()?.to_string(),
            self.proxy()?.to_string(),
        ];
        let server = Subject { user: "kube-apiserver", group: None, alt_names: &names };
        authority.issue(&folder, "server", server)?;
        pki::write_token_keys(&folder)?;
        let admin = Subject { user: "admin", group: Some("system:masters"), alt_names: &[] };
        authority.issue_kubeconfig(
            &folder,
            "admin",
            admin,
            &format!("https://{}", SocketAddr::new(self.server()?, PORT)),
        )?;
        let users = TOKENS.map(|token| format!("{token},lab-agent,1,\"system:masters\"\n"));
        Ok(fs::write(folder.join("tokens.csv"), users.concat())?)
    }

    /// Writes the policy by which the API server logs the agents' requests.
    pub(crate) fn write_audit_policy(&self) -> Result<()> {
        let audit = json!({
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [{"level": "Metadata", "userGroups": [ACCOUNTS]}, {"level": "None"}],
        });
        Ok(fs::write(self.folder().join("audit.json"), audit.to_string())?)
    }

    /// Returns the control plane's directory. It holds certificates, logs, etcd's data, and `audit.log` with the requests of
    /// agents in pods.
    pub fn folder(&self) -> PathBuf {
        self.lab.directory().join(CONTROL_MACHINE)
    }

    /// Returns the API server's address.
    ///
    /// # Errors
    /// Fails if the address is outside the lab's address range, which cannot happen with the standard layouts.
    pub fn server(&self) -> Result<IpAddr> {
        Ok(self.layout.node_address(INDEX)?.address())
    }

    /// Returns the proxy's address, which pods use to reach the API.
    ///
    /// # Errors
    /// Fails in the same cases as [`Control::server`].
    pub fn proxy(&self) -> Result<IpAddr> {
        Ok(self.layout.node_address(PROXY_INDEX)?.address())
    }

    /// Creates the proxy's machine, and starts the proxy.
    pub(crate) fn start_proxy(&self) -> Result<()> {
        wire::plug(&self.lab, PROXY_MACHINE, PROXY_INDEX, self.layout)?;
        self.start(ControlProgram::Proxy)
    }

    /// Starts one program, without waiting until it is ready.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(&self, program: ControlProgram) -> Result<()> {
        self.daemon(program).start(&mut self.command(program)?).map(drop)
    }

    /// Stops one program with `signal`. Does nothing if the program is not running.
    ///
    /// # Errors
    /// Fails if the program does not exit.
    pub fn end(&self, program: ControlProgram, signal: Signal) -> Result<()> {
        self.daemon(program).end(signal)
    }

    /// Starts etcd and the API server, and waits until the API server is ready.
    ///
    /// # Errors
    /// Fails if either is not ready in time.
    pub fn start_api(&self) -> Result<()> {
        self.start(ControlProgram::Etcd)?;
        let netns = wire::open(&self.lab.netns(CONTROL_MACHINE))?;
        let listens = || netns::run_in(netns.as_fd(), || TcpStream::connect(ETCD).is_ok()).unwrap_or(false);
        self.daemon(ControlProgram::Etcd).wait("etcd listens", STARTUP_TIMEOUT, listens)?;
        self.start(ControlProgram::ApiServer)?;
        self.wait()
    }

    /// Waits until the API server is ready.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait(&self) -> Result<()> {
        let answers = || {
            let answer = self.kubectl(&["get", "--raw", "/readyz"]).output();
            answer.is_ok_and(|answer| answer.stdout.starts_with(b"ok"))
        };
        self.daemon(ControlProgram::ApiServer).wait("the API server is ready", STARTUP_TIMEOUT, answers)
    }

    /// Returns a `kubectl` command that runs as the cluster's administrator and bypasses the proxy.
    pub fn kubectl(&self, arguments: &[&str]) -> Command {
        self.script("kubectl", arguments)
    }

    /// Returns a `helm` command that runs as the cluster's administrator.
    pub fn helm(&self, arguments: &[&str]) -> Command {
        self.script("helm", arguments)
    }

    fn script(&self, name: &str, arguments: &[&str]) -> Command {
        // Executing a file that was just written fails with ETXTBSY while another thread starts a program.
        let mut command = Command::new("sh");
        command.arg(self.lab.directory().join(name)).args(arguments);
        command
    }

    /// Writes the scripts `kubectl` and `helm`, and makes `tartan` a plugin of kubectl.
    pub(crate) fn write_scripts(&self) -> Result<()> {
        let (folder, place) = (self.folder(), self.lab.netns(WIRE));
        let plugins = folder.join("bin");
        fs::create_dir_all(&plugins)?;
        symlink(crate::programs()?.join("tartan"), plugins.join("kubectl-tartan"))?;
        for name in ["kubectl", "helm"] {
            let text = format!(
                "#!/bin/sh\nexport HOME='{folder}' KUBECONFIG='{folder}/admin.conf' PATH='{plugins}:{programs}':\"$PATH\"\n\
                 exec nsenter --net=/run/netns/{place} {name} \"$@\"\n",
                folder = folder.display(),
                plugins = plugins.display(),
                programs = self.cache.program(Release::Current, "").display(),
            );
            let script = self.lab.directory().join(name);
            fs::write(&script, text).with_context(|| format!("cannot write {}", script.display()))?;
            fs::set_permissions(script, fs::Permissions::from_mode(0o755))?;
        }
        Ok(())
    }

    fn daemon(&self, program: ControlProgram) -> Daemon {
        let (place, name) = match program {
            ControlProgram::Etcd => (CONTROL_MACHINE, "etcd"),
            ControlProgram::ApiServer => (CONTROL_MACHINE, "kube-apiserver"),
            ControlProgram::Proxy => (PROXY_MACHINE, "tartan-kubernetes"),
        };
        Daemon::new(self.lab.netns(place), &self.folder(), name)
    }

    fn command(&self, program: ControlProgram) -> Result<Command> {
        let folder = self.folder();
        let folder = folder.to_str().context("the lab's directory is not valid UTF-8")?;
        let (path, words) = match program {
            ControlProgram::Etcd => (self.cache.program(Release::Current, "etcd"), etcd(folder)),
            ControlProgram::ApiServer => {
                (self.cache.program(self.version, "kube-apiserver"), self.api_server(folder)?)
            }
            ControlProgram::Proxy => {
                let words = vec![
                    "proxy".into(),
                    format!("--listen={}", SocketAddr::new(self.proxy()?, PORT)),
                    format!("--server={}", SocketAddr::new(self.server()?, PORT)),
                    format!("--folder={folder}"),
                ];
                (crate::programs()?.join("tartan-kubernetes"), words)
            }
        };
        let mut command = Command::new(path);
        command.args(words);
        Ok(command)
    }

    fn api_server(&self, folder: &str) -> Result<Vec<String>> {
        Ok(vec![
            "--etcd-servers=http://127.0.0.1:2379".into(),
            "--service-account-issuer=https://kubernetes.default.svc".into(),
            "--authorization-mode=Node,RBAC".into(),
            "--profiling=false".into(),
            format!("--bind-address={}", self.server()?),
            format!("--secure-port={PORT}"),
            // Make the Service `kubernetes` point to the proxy.
            format!("--advertise-address={}", self.proxy()?),
            format!("--service-cluster-ip-range={SERVICES}"),
            format!("--tls-cert-file={folder}/server.crt"),
            format!("--tls-private-key-file={folder}/server.key"),
            format!("--client-ca-file={folder}/ca.crt"),
            format!("--token-auth-file={folder}/tokens.csv"),
            format!("--service-account-key-file={folder}/accounts.pub"),
            format!("--service-account-signing-key-file={folder}/accounts.key"),
        ])
    }
}

/// Returns etcd's arguments. fsync is disabled, because a lab needs speed and not durability.
fn etcd(folder: &str) -> Vec<String> {
    vec![
        format!("--data-dir={folder}/etcd"),
        "--listen-client-urls=http://127.0.0.1:2379".into(),
        "--advertise-client-urls=http://127.0.0.1:2379".into(),
        "--listen-peer-urls=http://127.0.0.1:2380".into(),
        "--unsafe-no-fsync".into(),
    ]
}

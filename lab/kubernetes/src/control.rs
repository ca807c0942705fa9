//! The control plane of a cluster, in a network namespace of its own.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::json;
use tartan_kernel::{Rtnl, netns};
use tartan_model::{Family, InterfaceAddress};
use tartan_netlab::names::LabName;
use tartan_netlab::wire::{self, Layout};

use crate::cache::{Cache, Part};
use crate::daemon::Daemon;
use crate::pki::{self, Authority, Subject};

/// The place among the nodes where the control plane is.
const PLACE: &str = "control";
/// The addresses of all pods.
pub const PODS: &str = "10.244.0.0/16";
/// Those of Services. The first one is the API server's.
const SERVICES: &str = "10.96.0.0/16";
const API_SERVICE: &str = "10.96.0.1";
/// Where etcd listens, in the control plane's network namespace.
const ETCD: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 2379);
/// The port of the API server, and of the proxy before it, which has an address of its own.
pub(crate) const PORT: u16 = 6443;
/// Its number among the nodes, and that which the proxy's address would belong to.
const INDEX: u32 = 0;
const PROXY_INDEX: u32 = 249;
/// The tokens of agents that run outside of pods: the one that they begin with, and one to replace it.
pub const TOKENS: [&str; 2] = ["lab-agent", "lab-agent-renewed"];
/// Written down are the requests of the agents' service account.
const ACCOUNTS: &str = "system:serviceaccounts:tartan-system";
/// How long the API server may take on a busy machine.
const START: Duration = Duration::from_secs(90);

/// The control plane of a cluster.
#[derive(Debug, Clone)]
pub struct Control {
    pub(crate) lab: LabName,
    pub(crate) cache: Cache,
    /// Whose API server it is.
    pub(crate) version: Part,
}

/// What a control plane is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlProgram {
    /// Keeps all objects.
    Etcd,
    /// Serves them.
    ApiServer,
    /// What agents in pods believe to be the API server.
    Proxy,
    /// Makes pods of Deployments and gives nodes their ranges.
    Controllers,
    /// Gives pods their nodes.
    Scheduler,
}

impl Control {
    /// Makes its place on the wire, and its files.
    pub(crate) fn prepare(&self, layout: Layout, authority: &Authority) -> Result<()> {
        wire::plug(&self.lab, PLACE, INDEX, layout)?;
        let (netns, link) = (wire::open(&self.lab.netns(PLACE))?, wire::INTERFACE.parse()?);
        Rtnl::open_in(netns.as_fd())?.add_address(&link, address(PROXY_INDEX)?)?;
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
        let server = Subject { user: "kube-apiserver", group: None, serves_at: &names };
        authority.issue(&folder, "server", server)?;
        pki::write_token_keys(&folder)?;
        let url = self.url()?;
        for (file, user, group) in [
            ("admin", "admin", Some("system:masters")),
            ("controllers", "system:kube-controller-manager", None),
            ("scheduler", "system:kube-scheduler", None),
        ] {
            authority.admit(&folder, file, Subject { user, group, serves_at: &[] }, &url)?;
        }
        let users = TOKENS.map(|token| format!("{token},lab-agent,1,\"system:masters\"\n"));
        fs::write(folder.join("tokens.csv"), users.concat())?;
        let audit = json!({
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [{"level": "Metadata", "userGroups": [ACCOUNTS]}, {"level": "None"}],
        });
        Ok(fs::write(folder.join("audit.json"), audit.to_string())?)
    }

    /// Its files: certificates, logs, the data of etcd, and `audit.log` with the requests of agents in pods.
    pub fn folder(&self) -> PathBuf {
        self.lab.directory().join(PLACE)
    }

    /// The API server's address.
    ///
    /// # Errors
    /// Never with the wire that labs have.
    pub fn server(&self) -> Result<IpAddr> {
        Ok(address(INDEX)?.address())
    }

    /// The address of the proxy before it, at which pods find the API.
    ///
    /// # Errors
    /// As [`Control::server`].
    pub fn proxy(&self) -> Result<IpAddr> {
        Ok(address(PROXY_INDEX)?.address())
    }

    pub(crate) fn url(&self) -> Result<String> {
        Ok(format!("https://{}:{PORT}", self.server()?))
    }

    /// Starts one program. It is not waited for.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(&self, program: ControlProgram) -> Result<()> {
        self.daemon(program).start(&mut self.command(program)?).map(drop)
    }

    /// Ends one program; does nothing if it does not run.
    ///
    /// # Errors
    /// When it is still there after that.
    pub fn end(&self, program: ControlProgram, signal: Signal) -> Result<()> {
        self.daemon(program).end(signal)
    }

    /// Starts etcd and the API server, and waits until that answers.
    ///
    /// # Errors
    /// When one of them does not in time.
    pub fn start_api(&self) -> Result<()> {
        self.start(ControlProgram::Etcd)?;
        let netns = wire::open(&self.lab.netns(PLACE))?;
        let listens = || netns::run_in(netns.as_fd(), || TcpStream::connect(ETCD).is_ok()).unwrap_or(false);
        self.daemon(ControlProgram::Etcd).wait("etcd listens", START, listens)?;
        self.start(ControlProgram::ApiServer)?;
        self.wait()
    }

    /// Waits until the API server answers.
    ///
    /// # Errors
    /// When it does not in time.
    pub fn wait(&self) -> Result<()> {
        let answers = || {
            let answer = self.kubectl(&["get", "--raw", "/readyz"]).output();
            answer.is_ok_and(|answer| answer.stdout.starts_with(b"ok"))
        };
        self.daemon(ControlProgram::ApiServer).wait("the API server is ready", START, answers)
    }

    /// `kubectl …` as the cluster's administrator, past the proxy.
    pub fn kubectl(&self, arguments: &[&str]) -> Command {
        // Not by its own name: while another thread starts a program, a file that was just written may count as open.
        let mut command = Command::new("sh");
        command.arg(self.lab.directory().join("kubectl")).args(arguments);
        command
    }

    /// Writes the script `kubectl`, which people use as well, and makes `tartan` its plugin.
    pub(crate) fn write_script(&self) -> Result<()> {
        let (folder, place) = (self.folder(), self.lab.netns(PLACE));
        let plugins = folder.join("bin");
        fs::create_dir_all(&plugins)?;
        symlink(crate::programs()?.join("tartan"), plugins.join("kubectl-tartan"))?;
        let text = format!(
            "#!/bin/sh\nexport HOME='{folder}' KUBECONFIG='{folder}/admin.conf' PATH='{plugins}:{runtimes}':\"$PATH\"\n\
             exec nsenter --net=/run/netns/{place} kubectl \"$@\"\n",
            folder = folder.display(),
            plugins = plugins.display(),
            runtimes = self.cache.file(Part::Runtimes, "").display(),
        );
        let script = self.lab.directory().join("kubectl");
        fs::write(&script, text).with_context(|| format!("cannot write {}", script.display()))?;
        Ok(fs::set_permissions(script, fs::Permissions::from_mode(0o755))?)
    }

    fn daemon(&self, program: ControlProgram) -> Daemon {
        Daemon::new(self.lab.netns(PLACE), &self.folder(), self.name(program))
    }

    fn name(&self, program: ControlProgram) -> &'static str {
        match program {
            ControlProgram::Etcd => "etcd",
            ControlProgram::ApiServer if self.version == Part::Machinery => "apiserver",
            ControlProgram::ApiServer => "kube-apiserver",
            ControlProgram::Proxy => "tartan-kubernetes",
            ControlProgram::Controllers => "kube-controller-manager",
            ControlProgram::Scheduler => "kube-scheduler",
        }
    }

    fn command(&self, program: ControlProgram) -> Result<Command> {
        let (name, folder) = (self.name(program), self.folder());
        let folder = folder.to_str().context("a lab's folder is UTF-8")?;
        let words = match program {
            ControlProgram::Etcd => etcd(folder),
            ControlProgram::ApiServer if self.version == Part::Machinery => self.machinery(folder)?,
            ControlProgram::ApiServer => self.api_server(folder)?,
            ControlProgram::Controllers => controllers(folder),
            ControlProgram::Scheduler => scheduler(folder),
            ControlProgram::Proxy => vec![
                "proxy".into(),
                format!("--listen={}:{PORT}", self.proxy()?),
                format!("--server={}:{PORT}", self.server()?),
                format!("--folder={folder}"),
            ],
        };
        let path = match program {
            ControlProgram::Proxy => crate::programs()?.join(name),
            _ => self.cache.file(self.version, name),
        };
        let mut command = Command::new(path);
        command.args(words);
        Ok(command)
    }

    fn machinery(&self, folder: &str) -> Result<Vec<String>> {
        Ok(vec![
            format!("--bind={}", self.server()?),
            format!("--port={PORT}"),
            format!("--cert={folder}/server.crt"),
            format!("--key={folder}/server.key"),
        ])
    }

    fn api_server(&self, folder: &str) -> Result<Vec<String>> {
        let fixed = [
            "--etcd-servers=http://127.0.0.1:2379",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--allow-privileged=true",
            "--kubelet-preferred-address-types=InternalIP",
            "--profiling=false",
        ];
        let more = [
            format!("--bind-address={}", self.server()?),
            format!("--secure-port={PORT}"),
            // What the Service `kubernetes` leads to.
            format!("--advertise-address={}", self.proxy()?),
            format!("--service-cluster-ip-range={SERVICES}"),
            format!("--tls-cert-file={folder}/server.crt"),
            format!("--tls-private-key-file={folder}/server.key"),
            format!("--client-ca-file={folder}/ca.crt"),
            format!("--token-auth-file={folder}/tokens.csv"),
            format!("--service-account-key-file={folder}/accounts.pub"),
            format!("--service-account-signing-key-file={folder}/accounts.key"),
            format!("--kubelet-certificate-authority={folder}/ca.crt"),
            format!("--kubelet-client-certificate={folder}/admin.crt"),
            format!("--kubelet-client-key={folder}/admin.key"),
            format!("--audit-policy-file={folder}/audit.json"),
            format!("--audit-log-path={folder}/audit.log"),
        ];
        Ok(fixed.into_iter().map(str::to_owned).chain(more).collect())
    }
}

fn address(index: u32) -> Result<InterfaceAddress> {
    Layout::plain(Family::Ipv4).node_address(index)
}

/// A lab is not worth waiting for the disk.
fn etcd(folder: &str) -> Vec<String> {
    vec![
        format!("--data-dir={folder}/etcd"),
        "--listen-client-urls=http://127.0.0.1:2379".into(),
        "--advertise-client-urls=http://127.0.0.1:2379".into(),
        "--listen-peer-urls=http://127.0.0.1:2380".into(),
        "--unsafe-no-fsync".into(),
    ]
}

fn controllers(folder: &str) -> Vec<String> {
    vec![
        format!("--kubeconfig={folder}/controllers.conf"),
        format!("--service-account-private-key-file={folder}/accounts.key"),
        format!("--root-ca-file={folder}/ca.crt"),
        format!("--cluster-cidr={PODS}"),
        format!("--service-cluster-ip-range={SERVICES}"),
        "--allocate-node-cidrs".into(),
        "--node-cidr-mask-size=24".into(),
        "--use-service-account-credentials".into(),
        "--leader-elect=false".into(),
        "--profiling=false".into(),
    ]
}

fn scheduler(folder: &str) -> Vec<String> {
    vec![
        format!("--kubeconfig={folder}/scheduler.conf"),
        "--leader-elect=false".into(),
        "--profiling=false".into(),
    ]
}

//! A lab whose pods are in a service mesh. Each pod has its own service account and certificate.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_scenarios::envoy::{Caller, Envoy, Pki, VERSIONS, cached, config};
use tartan_scenarios::{Lab, inside, policies, wait_until};
use tempfile::TempDir;

/// The sidecar's ports for HTTP and for other protocols, as in the documentation's example.
pub(crate) const HTTP: u16 = 8443;
pub(crate) const TCP: u16 = 8445;
/// The port on which lab pods send a greeting to every client, without a proxy.
pub(crate) const GREETING: u16 = 80;
/// Maximum time for a condition or a report to appear.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before concluding that a connection or greeting is blocked.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(500);

/// Labels of a pod whose Envoy requests authorization from the agent.
pub(crate) const HAS_PROXY: &[(&str, &str)] = &[("app", "tradingapp"), ("tartan.dev/proxy", "envoy")];

/// Labels of a client pod: none.
pub(crate) const CLIENT: &[(&str, &str)] = &[];

/// A pod to create: `NAMESPACE/NAME`, its node and its labels. Its service account has the same name as the pod.
pub(crate) type Pod<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);

/// A lab of two nodes with `serviceMesh: true`.
pub(crate) struct ServiceMesh {
    pub(crate) lab: Lab,
    pub(crate) pki: Pki,
    envoy: PathBuf,
    _certificates: TempDir,
}

impl ServiceMesh {
    /// Starts the lab with these pods. Returns `None` if Envoy was not downloaded; the test must then be skipped.
    #[track_caller]
    pub(crate) fn up(name: &str, store: &str, pods: &[Pod<'_>]) -> Option<ServiceMesh> {
        let envoy = cached(VERSIONS[0])?;
        let nodes = ["--nodes", "2", "--pods", "0", "--family", "dual", "--store", store];
        let network = ["--preset", "canal", "--set", "serviceMesh=true", "--set", "flowLog=true"];
        let lab = Lab::up(name, &[&nodes[..], &network].concat());
        let certificates = tempfile::tempdir().unwrap();
        let pki = Pki::new(certificates.path());
        let mut objects = Vec::new();
        for (pod, node, labels) in pods {
            let (namespace, name) = pod.split_once('/').unwrap();
            lab.lab(&["pod", "add", name, "-n", namespace, "--node", node]).ok();
            pki.issue(name, namespace, name);
            let labels: Value = labels.iter().map(|(key, value)| (*key, *value)).collect();
            let metadata = json!({"name": name, "namespace": namespace, "labels": labels});
            let spec = json!({"serviceAccountName": name, "containers": []});
            let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
            objects.push(object.to_string());
        }
        policies::apply(&lab, &objects.join("\n---\n"));
        Some(ServiceMesh { lab, pki, envoy, _certificates: certificates })
    }

    /// Starts the newest Envoy in a pod.
    #[track_caller]
    pub(crate) fn start(&self, pod: &str, config: &Value) -> Envoy {
        Envoy::start(&self.envoy, &self.netns(pod), config)
    }

    /// Returns a pod's sidecar configuration, based on the documentation's example.
    pub(crate) fn sidecar(&self, pod: &str) -> Value {
        config::sidecar(self.pki.folder(), pod.split_once('/').unwrap().1)
    }

    /// Returns a pod's IPv4 address with the given port.
    #[track_caller]
    pub(crate) fn at(&self, pod: &str, port: u16) -> SocketAddr {
        let address = self.lab.addresses(pod).into_iter().find(IpAddr::is_ipv4);
        SocketAddr::new(address.expect("an IPv4 address"), port)
    }

    /// Connects from a pod, with the client certificate of a service account.
    #[track_caller]
    pub(crate) fn call(&self, pod: &str, account: &str, to: SocketAddr) -> Caller {
        Caller::connect(&self.netns(pod), to, Some((&self.pki, account))).expect("a connection")
    }

    pub(crate) fn netns(&self, pod: &str) -> PathBuf {
        self.lab.netns(&pod.replace('/', "_"))
    }

    /// Waits until `tartan denied` on a node lists the request, and returns its row.
    #[track_caller]
    pub(crate) fn refused(&self, node: &str, from: &str, path: &str) -> Value {
        let find = || {
            let rows = self.lab.ask(node, &["denied"]);
            let is_it = |row: &&Value| row["from"]["pod"] == from && row["request"]["path"] == path;
            rows.as_array().expect("rows").iter().find(is_it).cloned()
        };
        wait_until(&format!("{from} {path} is reported"), WAIT_TIMEOUT, || find().is_some());
        find().expect("a row")
    }

    /// Waits until a node has a condition with this code.
    #[track_caller]
    pub(crate) fn wait_for_condition(&self, node: &str, code: &str) {
        wait_until(&format!("{node} reports {code}"), WAIT_TIMEOUT, || {
            // The condition may make the node unhealthy, so ignore the exit code.
            let status = self.lab.status(node);
            let conditions = status["conditions"].as_array().expect("a list");
            conditions.iter().any(|condition| condition["code"] == code)
        });
    }
}

/// Returns true if a TCP connection succeeds, which means that the kernel's policy allows it.
pub(crate) fn is_connected(client: &Path, server: SocketAddr) -> bool {
    connect(client, server).is_ok()
}

/// Returns true if the client can connect and receives data without sending any.
pub(crate) fn is_greeted(client: &Path, server: SocketAddr) -> bool {
    let Ok(mut stream) = connect(client, server) else { return false };
    stream.set_read_timeout(Some(BLOCKED_TIMEOUT)).unwrap();
    stream.read(&mut [0; 64]).is_ok_and(|length| length > 0)
}

fn connect(client: &Path, server: SocketAddr) -> io::Result<TcpStream> {
    inside(client, || TcpStream::connect_timeout(&server, BLOCKED_TIMEOUT))
}

//! Tests Envoy as a sidecar: it asks the node's agent to authorize each request, according to a policy applied with kubectl.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};
use tartan_kubernetes::{PLAIN, RunningPod};
use tartan_scenarios::envoy::{Caller, Pki, VERSIONS, cached, config};
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT};

const DEFINITIONS: &str = include_str!("../../../../deploy/calico-crds.yaml");
const POLICIES: &str = "networkpolicies.projectcalico.org";
/// The port on which Envoy listens in the documentation's example.
const PORT: u16 = 8443;
/// The directory with the certificates and Envoy's configuration: its path in the pod, and its path on the node.
const FOLDER: (&str, &str) = ("/mesh", "/run/node/mesh");
/// Library directories that are mounted from the host for Envoy, because the container image has no libraries.
const LIBRARIES: [&str; 3] = ["/lib", "/lib64", "/usr/lib"];

const POLICY: &str = "
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: requests, namespace: mesh}
spec:
  selector: app == 'web'
  ingress:
  - action: Allow
    protocol: TCP
    source: {selector: app == 'friend'}
    destination: {ports: [8443]}
    http: {methods: [GET], paths: [{exact: /projects/calico}, {prefix: /users}]}
";

/// A guard that enables the service mesh and installs Calico's NetworkPolicy CRD. Dropping it undoes both.
struct Mesh<'a>(&'a Shared);

impl Mesh<'_> {
    fn begin(cluster: &Shared) -> Mesh<'_> {
        let mesh = Mesh(cluster);
        let definitions: Vec<Value> = serde_saphyr::from_multiple(DEFINITIONS).unwrap();
        let is_it = |definition: &&Value| definition["metadata"]["name"] == POLICIES;
        cluster.apply(&definitions.iter().find(is_it).unwrap().to_string()).unwrap();
        mesh.set(&json!(true)).unwrap();
        mesh
    }

    fn set(&self, service_mesh: &Value) -> anyhow::Result<String> {
        let patch = json!({"spec": {"serviceMesh": service_mesh}}).to_string();
        self.0.kubectl(&["patch", "clusternetwork", "default", "--type=merge", "--patch", &patch])
    }
}

impl Drop for Mesh<'_> {
    fn drop(&mut self) {
        for outcome in [self.0.kubectl(&["delete", "crd", POLICIES]), self.set(&Value::Null)] {
            outcome.map_or_else(|error| eprintln!("{error:#}"), drop);
        }
    }
}

/// Returns the pod `web` with an Envoy sidecar. The kubelet's readiness probe goes through Envoy.
fn server(envoy: &Path) -> Value {
    let program = envoy.parent().unwrap().to_str().unwrap();
    let libraries = LIBRARIES.into_iter().filter(|folder| Path::new(folder).exists());
    let folders = [FOLDER, ("/envoy", program)].into_iter().chain(libraries.map(|folder| (folder, folder)));
    let (volumes, mounts): (Vec<Value>, Vec<Value>) = (0..)
        .zip(folders)
        .map(|(number, (in_pod, on_node))| {
            let name = format!("folder-{number}");
            let volume = json!({"name": name, "hostPath": {"path": on_node}});
            (volume, json!({"name": name, "mountPath": in_pod, "readOnly": true}))
        })
        .unzip();
    let flags = "--concurrency 1 --log-level warning --disable-hot-restart --file-flush-interval-msec 20";
    let command: Vec<&str> =
        ["/envoy/envoy", "--config-path", "/mesh/envoy.json"].into_iter().chain(flags.split(' ')).collect();
    let probe = json!({
        "httpGet": {"scheme": "HTTPS", "port": PORT, "path": "/healthz"}, "periodSeconds": 1,
    });
    let proxy = json!({
        "name": "envoy", "image": PLAIN, "command": command, "volumeMounts": mounts, "readinessProbe": probe,
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": "web", "namespace": "mesh", "labels": {"app": "web", "tartan.dev/proxy": "envoy"},
        },
        "spec": {
            "nodeName": "n1",
            "terminationGracePeriodSeconds": 5,
            "containers": [{"name": "c", "image": PLAIN}, proxy],
            "volumes": volumes,
        },
    })
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_proxy_in_a_pod_asks_the_agent_of_its_node() {
    let Some(envoy) = cached(VERSIONS[0]) else { return };
    let Some(cluster) = Shared::find() else { return };
    let mesh = Mesh::begin(&cluster);
    let pods = cluster.namespace("mesh");
    let [node, _] = cluster.nodes();
    let folder = node.folder().join("mesh");
    fs::create_dir_all(&folder).unwrap();
    let pki = Pki::new(&folder);
    for file in ["web", "client"] {
        pki.issue(file, "mesh", "default");
    }
    let mut config = config::sidecar(Path::new(FOLDER.0), "web");
    // The kubelet's probe has no client certificate from the mesh.
    config::set(&mut config, "require_client_certificate", &json!(false));
    fs::write(folder.join("envoy.json"), config.to_string()).unwrap();
    cluster.apply(POLICY).unwrap();
    cluster.apply(&server(&envoy).to_string()).unwrap();
    let [friend, foe] = <[_; 2]>::try_from(pods.pods(&["friend@n2", "foe@n2"])).unwrap();
    pods.ok(&["wait", "pods", "web", "--for=condition=Ready", "--timeout=90s"]);

    let server = SocketAddr::new(pods.running("web").addresses[0], PORT);
    let ask = |client: &RunningPod, method: &str, path: &str| {
        let mut caller = Caller::connect(&client.netns, server, Some((&pki, "client"))).ok()?;
        caller.request(method, path, &[]).ok()
    };
    wait_until("the policy is enforced", WAIT_TIMEOUT, || ask(&friend, "GET", "/") == Some(403));
    let requests =
        [("GET", "/projects/calico"), ("GET", "/users/1"), ("POST", "/users/1"), ("GET", "/users-of-others")];
    let statuses = requests.map(|(method, path)| ask(&friend, method, path));
    assert_eq!(statuses, [200, 200, 403, 403].map(Some));
    assert_eq!(ask(&foe, "GET", "/users/1"), None, "the kernel blocks other clients");
    wait_until("the kubelet's requests pass whatever the policy says", WAIT_TIMEOUT, || {
        let log = pods.ok(&["logs", "web", "--container=envoy"]);
        log.rsplit_once(" 403 ").is_some_and(|(_, later)| later.contains("GET /healthz 200 "))
    });
    drop(mesh);
    wait_until("the policy is removed with its CRD", WAIT_TIMEOUT, || {
        cluster.kubectl(&["tartan", "status"]).is_ok_and(|status| !status.contains("networkpolic"))
    });
}

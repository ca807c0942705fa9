//! Checks policy rules that match DNS names, with the cluster's CoreDNS and with both glibc and musl clients.

use std::process::Command;

use serde_json::{Value, json};
use tartan_scenarios::lookups::{only_names, serve_echo};
use tartan_scenarios::{run_command, wait_until};

use super::{Restore, Shared, WAIT_TIMEOUT};

const DEFINITIONS: &str = include_str!("../../../../deploy/calico-crds.yaml");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/common/connect.c");
const KIND: &str = "networkpolicies.projectcalico.org";
const PORT: u16 = 8099;

/// Gives the addresses of `n2` two DNS names, and checks that pods on `n1` can connect only through the name that their policy
/// allows. The pods use short names, which their search domains complete.
pub(crate) fn check_rules_by_name(cluster: &Shared) {
    let definitions: Vec<Value> = serde_saphyr::from_multiple(DEFINITIONS).unwrap();
    let definition = definitions.iter().find(|definition| definition["metadata"]["name"] == KIND);
    cluster.apply(&definition.unwrap().to_string()).unwrap();
    let _restore = Restore(|| drop(cluster.kubectl(&["delete", "crd", KIND])));
    let (namespace, [_, n2]) = (cluster.namespace("names"), cluster.nodes());
    serve_echo(&n2.netns(), PORT);
    let apply = |mut object: Value, name: &str| {
        object["metadata"]["name"] = name.into();
        object["metadata"]["namespace"] = "names".into();
        cluster.apply(&object.to_string()).unwrap();
    };
    let service = |spec: Value| json!({"apiVersion": "v1", "kind": "Service", "spec": spec});
    apply(service(json!({"clusterIP": "None", "ipFamilyPolicy": "PreferDualStack"})), "host");
    for (number, address) in cluster.addresses(&n2).unwrap().into_iter().enumerate() {
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"labels": {"kubernetes.io/service-name": "host"}},
            "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" }, "endpoints": [{"addresses": [address]}],
        });
        apply(slice, &format!("host{number}"));
    }
    apply(service(json!({"type": "ExternalName", "externalName": "host.names.svc.cluster.local"})), "api");

    namespace.pods(&["cc@n1", "musl-gcc@n1"]);
    let directory = tempfile::tempdir().unwrap();
    for compiler in ["cc", "musl-gcc"] {
        let program = directory.path().join(compiler);
        run_command(Command::new(compiler).args(["-static", CLIENT, "-o"]).arg(&program)).ok();
        namespace.ok(&["cp", program.to_str().unwrap(), &format!("{compiler}:/tmp/connect")]);
        let connect = |name: &str| {
            let words =
                ["--namespace=names", "exec", compiler, "--", "/tmp/connect", name, &PORT.to_string()];
            cluster.control().kubectl(&words).output().unwrap().status.code()
        };
        wait_until("the server answers without a policy", WAIT_TIMEOUT, || connect("host") == Some(0));
        apply(only_names(compiler, &["api.names.svc.cluster.local"]), compiler);
        wait_until("the server's other name is denied", WAIT_TIMEOUT, || connect("host") == Some(2));
        assert_eq!(connect("api"), Some(0), "{compiler}");
    }
}

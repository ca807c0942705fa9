//! Agents that share their cluster's state in Kubernetes, on kernels made of data. The API server is made of data, too. The tests in
//! `anywhere` also run on a real cluster, if `TARTAN_TEST_KUBECONFIG` names the kubeconfig of one with Tartan's kinds and no agents.

mod agents;
mod anywhere;
mod edits;
mod node;
mod rights;
#[path = "../../../../../io/store-kube/tests/kube/server/mod.rs"]
#[allow(dead_code, reason = "tests of the client need more of it")]
mod server;
mod site;

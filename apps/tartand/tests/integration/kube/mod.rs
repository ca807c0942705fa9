//! Tests of agents with the Kubernetes backend, on simulated kernels and a fake API server. The tests in `anywhere`
//! also run on a real cluster if `TARTAN_TEST_KUBECONFIG` names its kubeconfig. That cluster must have Tartan's CRDs
//! and no agents.

mod agents;
mod anywhere;
mod edits;
mod node;
mod rights;
mod site;

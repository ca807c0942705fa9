//! The cluster that every case starts with: the one from Kubernetes' end-to-end network policy tests, on two nodes.

/// Each namespace has the label `ns`, whose value is the namespace's name.
pub const NAMESPACES: [&str; 3] = ["x", "y", "z"];
/// The pods in each namespace. Each has the label `pod`, whose value is the pod's name.
pub const PODS: [&str; 3] = ["a", "b", "c"];
pub const NODES: [&str; 2] = ["n1", "n2"];
/// The ports on which every pod listens, with every protocol. They are named `serve-80-tcp` and so on.
pub const SERVED_PORTS: [u16; 2] = [80, 81];
/// The name of an address that belongs to neither a pod nor a node.
pub const OUTSIDE: &str = "outside";

/// Returns the names of all pods, in the form `x/a`.
pub fn pods() -> impl Iterator<Item = String> {
    NAMESPACES.iter().flat_map(|namespace| PODS.iter().map(move |pod| format!("{namespace}/{pod}")))
}

/// Returns the node that runs the pods with this name. Each namespace has two pods on one node and one on the other.
pub fn node_of(pod: &str) -> &'static str {
    if pod == "b" { "n2" } else { "n1" }
}

/// Returns every name that an expectation can use: the pods, the nodes (`node:n1`) and `outside`.
pub fn locations() -> Vec<String> {
    pods().chain(NODES.iter().map(|node| format!("node:{node}"))).chain([OUTSIDE.to_owned()]).collect()
}

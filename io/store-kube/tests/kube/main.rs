//! Tests of the Kubernetes client against a fake API server, and also against a real one if `TARTAN_TEST_KUBECONFIG` names a
//! kubeconfig.

// `#[cfg(test)]` is always true in integration tests. It is here so that clippy treats helper functions as test code too.
#[cfg(test)]
mod changes;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod place;
#[cfg(test)]
mod writes;

//! The client against an API server made of data, and against a real one where `TARTAN_TEST_KUBECONFIG` names a kubeconfig.

// Integration tests are always compiled for testing; saying so lets clippy see test code in the helpers, too.
#[cfg(test)]
mod changes;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod place;
#[cfg(test)]
mod writes;

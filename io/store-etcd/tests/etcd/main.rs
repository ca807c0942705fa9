//! Integration tests of the etcd backend against Debian's `etcd-server`.

// `cfg(test)` is always true in integration tests. It is spelled out so that clippy treats the helpers as test code too.
#[cfg(test)]
mod access;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod history;
#[cfg(test)]
mod lease;
#[cfg(test)]
mod server;
#[cfg(test)]
mod swap;
#[cfg(test)]
mod watch;

#[cfg(test)]
mod every_driver {
    tartan_testkit::every_driver!(crate::server::Cluster::start(1));
}

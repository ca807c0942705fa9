//! Tests of the SQLite driver on real files.

// `#[cfg(test)]` is always true in integration tests. It is here so that clippy treats helper functions as test code too.
#[cfg(test)]
mod lease;
#[cfg(test)]
mod log;
#[cfg(test)]
mod open;
#[cfg(test)]
mod place;
#[cfg(test)]
mod processes;
#[cfg(test)]
mod swap;
#[cfg(test)]
mod watch;

#[cfg(test)]
mod every_driver {
    tartan_testkit::every_driver!(crate::place::Place::new());
}

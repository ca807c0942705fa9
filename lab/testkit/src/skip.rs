//! Lets a test skip itself visibly.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};

use tartan_privileges::{NEEDS_ROOT, try_as_root};

/// Reports that the calling test is skipped. The test must then return.
pub fn skip(reason: &str) {
    static COUNT: AtomicUsize = AtomicUsize::new(1);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let thread = std::thread::current();
    let line = format!("skip {number}: {} SKIPPED: {reason}\n", thread.name().unwrap_or_default());
    // Unlike `eprintln!`, this is not captured, so a plain `cargo test` shows it.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Returns true, and reports that the calling test is skipped, if this process cannot create network namespaces.
pub fn lacks_namespaces() -> bool {
    let Err(denied) = try_as_root() else { return false };
    skip(&format!("{denied}; {NEEDS_ROOT}"));
    true
}

//! Lets a test skip itself visibly.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use tartan_privileges::{NEEDS_ROOT, is_in_user_namespace, try_as_root};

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

/// Returns true, and reports that the calling test is skipped, if this process is in a user namespace, as in a rootless container.
pub fn lacks_host_users() -> bool {
    if !is_in_user_namespace() {
        return false;
    }
    skip("this test needs the host's user IDs; run it outside a user namespace");
    true
}

/// Returns true, and reports that the calling test is skipped, if there is no program at `path`.
pub fn lacks_program(path: &str) -> bool {
    if Path::new(path).is_file() {
        return false;
    }
    skip(&format!("the program {path} is not installed"));
    true
}

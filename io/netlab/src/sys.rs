//! System calls that have no safe wrapper.

use std::os::fd::RawFd;
use std::{fs, io};

use nix::libc;

/// Marks all descriptors except standard input, output and error as close-on-exec.
///
/// `close_range(2)` can do this only since Linux 5.11.
pub(crate) fn close_descriptors_on_exec() -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/fd")? {
        let Ok(descriptor) = entry?.file_name().to_string_lossy().parse::<RawFd>() else { continue };
        if descriptor > libc::STDERR_FILENO {
            // SAFETY: F_SETFD accesses no memory. If another thread has closed the descriptor, the call only fails.
            unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}

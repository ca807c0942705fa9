//! Receives file descriptors over a Unix socket, and takes ownership of the raw numbers that the kernel delivers.

use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

/// Maximum number of file descriptors in one message (`SCM_MAX_FD`, include/net/scm.h). With room for all of them, none is
/// truncated, so each gets an owner that closes it.
const MAX_DESCRIPTORS: usize = 253;

/// Reads once, and appends any received file descriptors to `descriptors`, with close-on-exec set. Returns the number of bytes
/// read, which is 0 at the end of the stream.
pub(crate) fn receive(
    socket: BorrowedFd<'_>,
    buffer: &mut [u8],
    descriptors: &mut Vec<OwnedFd>,
) -> Result<usize, Errno> {
    let mut control = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let mut slices = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    // Our clients send only one descriptor, so truncation means that this process is out of descriptors (net/core/scm.c,
    // scm_detach_fds).
    if message.flags.contains(MsgFlags::MSG_CTRUNC) {
        return Err(Errno::EMFILE);
    }
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = part {
            // SAFETY: the kernel has just created these descriptors for this message, so nothing else owns them.
            descriptors.extend(received.into_iter().map(|raw| unsafe { OwnedFd::from_raw_fd(raw) }));
        }
    }
    Ok(message.bytes)
}

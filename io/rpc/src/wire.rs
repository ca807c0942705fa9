//! Sends and receives one line over a stream, with a deadline and a length limit.

use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tartan_api::rpc::MAX_MESSAGE;

use crate::sys;

/// Buffer size for the first read, in bytes. Most lines fit in it.
const FIRST_CHUNK: usize = 4 << 10;
/// Maximum number of bytes per read.
const MAX_CHUNK: usize = 64 << 10;

/// An error from sending or receiving a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WireError {
    /// The deadline has passed.
    Timeout,
    /// The line is longer than [`MAX_MESSAGE`].
    Long,
    /// The stream was closed before the line was complete.
    End,
    /// A system call failed.
    System(Errno),
}

impl From<Errno> for WireError {
    fn from(errno: Errno) -> Self {
        match errno {
            // A socket reports an expired timeout as EAGAIN (socket(7)).
            Errno::EAGAIN => WireError::Timeout,
            Errno::EPIPE | Errno::ECONNRESET => WireError::End,
            other => WireError::System(other),
        }
    }
}

/// Sends a line. The file descriptor, if any, is attached to its first byte.
pub(crate) fn send(
    stream: &UnixStream,
    line: &[u8],
    descriptor: Option<BorrowedFd<'_>>,
    deadline: Instant,
) -> Result<(), WireError> {
    let mut rest = line;
    let raw: Vec<RawFd> = descriptor.iter().map(AsRawFd::as_raw_fd).collect();
    let mut control: Vec<ControlMessage<'_>> = Vec::new();
    if !raw.is_empty() {
        control.push(ControlMessage::ScmRights(&raw));
    }
    while !rest.is_empty() {
        limit(stream, deadline)?;
        let slices = [IoSlice::new(rest)];
        match sendmsg::<()>(stream.as_raw_fd(), &slices, &control, MsgFlags::MSG_NOSIGNAL, None) {
            Ok(sent) => {
                rest = rest.get(sent..).unwrap_or_default();
                control.clear();
            }
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Receives a line. Returns it without the newline, together with the first file descriptor received. Further descriptors are
/// closed.
pub(crate) fn receive(
    stream: &UnixStream,
    deadline: Instant,
) -> Result<(Vec<u8>, Option<OwnedFd>), WireError> {
    // Wait before allocating, so that an idle connection uses no buffer.
    wait_for_bytes(stream, deadline)?;
    let mut line = Vec::new();
    let mut descriptors = Vec::new();
    let mut chunk = vec![0; FIRST_CHUNK];
    loop {
        limit(stream, deadline)?;
        let read = match sys::receive(stream.as_fd(), &mut chunk, &mut descriptors) {
            Ok(0) => return Err(WireError::End),
            Ok(read) => chunk.get(..read).unwrap_or_default(),
            Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno.into()),
        };
        descriptors.truncate(1);
        let end = read.iter().position(|byte| *byte == b'\n');
        line.extend_from_slice(read.get(..end.unwrap_or(read.len())).unwrap_or_default());
        if line.len() > MAX_MESSAGE {
            return Err(WireError::Long);
        }
        if end.is_some() {
            return Ok((line, descriptors.pop()));
        }
        if read.len() == chunk.len() {
            chunk.resize(MAX_CHUNK, 0);
        }
    }
}

/// Waits until the stream is readable or closed.
fn wait_for_bytes(stream: &UnixStream, deadline: Instant) -> Result<(), WireError> {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(stream.as_fd(), PollFlags::POLLIN)], left) {
            Ok(0) => return Err(WireError::Timeout),
            Ok(_) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Sets the stream's read and write timeouts to the time that remains until `deadline`.
fn limit(stream: &UnixStream, deadline: Instant) -> Result<(), WireError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(WireError::Timeout);
    }
    // A timeout under a microsecond would be rounded to 0, which means no timeout.
    let left = Some(left.max(Duration::from_millis(1)));
    let set = stream.set_read_timeout(left).and_then(|()| stream.set_write_timeout(left));
    set.map_err(|error| WireError::System(Errno::from_raw(error.raw_os_error().unwrap_or(0))))
}

//! Wakes watchers in other processes. Each watcher binds a Unix datagram socket in a directory next to the database.
//!
//! After a commit, the writer sends one byte to every socket in that directory. Pathname sockets work across network
//! namespaces, and unlike inotify (128 instances per user) they have no limit of their own.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use crate::PRIVATE;
use crate::lease::boot_clock;

/// The socket on which a watcher is notified of commits. Dropping it removes the socket file.
#[derive(Debug)]
pub(crate) struct WakeSocket {
    socket: UnixDatagram,
    path: PathBuf,
}

/// The group of watchers to notify when a key changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Watchers of keys that are not private.
    Everybody,
    /// Watchers of private keys.
    Private,
}

/// The file name suffix of sockets that belong to watchers of private keys.
const PRIVATE_SUFFIX: &str = ".private";

impl Audience {
    pub(crate) fn of(key: &str) -> Audience {
        if key.starts_with(PRIVATE) { Audience::Private } else { Audience::Everybody }
    }

    fn has(self, wake_socket: &OsStr) -> bool {
        wake_socket.as_bytes().ends_with(PRIVATE_SUFFIX.as_bytes()) == (self == Audience::Private)
    }
}

impl WakeSocket {
    /// Binds a new notification socket in `folder`, and creates the directory if necessary. The socket starts out readable.
    pub(crate) fn bind_in(folder: &Path, audience: Audience) -> io::Result<WakeSocket> {
        make_folder(folder)?;
        let dir = File::open(folder)?;
        // Process IDs repeat across PID namespaces and over time, so the name also includes the current time.
        let end = if audience == Audience::Private { PRIVATE_SUFFIX } else { "" };
        let name = format!("{}.{}{end}", std::process::id(), boot_clock()?.as_nanos());
        // The socket file appears just before the socket can receive, and a writer could remove it as stale. So bind it under a
        // hidden name that writers skip, and then rename it.
        let hidden = format!(".{name}");
        let socket = UnixDatagram::bind(short_path(&dir, OsStr::new(&hidden)))?;
        let wake_socket = WakeSocket { socket, path: folder.join(&name) };
        fs::rename(folder.join(&hidden), &wake_socket.path)?;
        wake_socket.socket.set_nonblocking(true)?;
        ensure_notified(&dir, OsStr::new(&name))?;
        Ok(wake_socket)
    }

    /// Discards all pending notifications, so that the socket is not readable until the next one arrives.
    pub(crate) fn drain(&self) -> io::Result<()> {
        let mut byte = [0];
        loop {
            match self.socket.recv(&mut byte) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl AsFd for WakeSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for WakeSocket {
    fn drop(&mut self) {
        // This fails if the whole directory was removed. After any other failure, the next writer removes the stale file.
        let _ = fs::remove_file(&self.path);
    }
}

/// Notifies the watchers of `audience` that have a socket in `folder`, and removes the sockets of dead processes.
///
/// A failure is only logged, because the commit has already succeeded.
pub(crate) fn ring(folder: &Path, audience: Audience) {
    if let Err(error) = try_notify_watchers(folder, audience) {
        tracing::warn!(folder = %folder.display(), %error, "cannot notify store watchers; they will see the change at their next poll");
    }
}

fn try_notify_watchers(folder: &Path, audience: Audience) -> io::Result<()> {
    let dir = match File::open(folder) {
        Ok(dir) => dir,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let sender = sender()?;
    for wake_socket in fs::read_dir(folder)? {
        let name = wake_socket?.file_name();
        if !name.as_bytes().starts_with(b".") && audience.has(&name) {
            notify_or_remove(&sender, &dir, folder, &name);
        }
    }
    Ok(())
}

fn notify_or_remove(sender_of_all: &UnixDatagram, dir: &File, folder: &Path, name: &OsStr) {
    let sent = send(sender_of_all, dir, name).or_else(|error| match error.kind() {
        // Either the receiver's queue is full, or the shared sender's buffer is full of datagrams that other watchers have not
        // read. Retry with a new socket to tell these cases apart.
        ErrorKind::WouldBlock => send(&sender()?, dir, name),
        _ => Err(error),
    });
    let Err(error) = sent else { return };
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::NotFound => {}
        ErrorKind::ConnectionRefused => {
            let _ = fs::remove_file(folder.join(name));
        }
        _ => {
            tracing::warn!(?name, %error, "cannot notify a store watcher; it will see the change at its next poll")
        }
    }
}

/// Notifies one socket. A full queue counts as success, because it means that writers have already notified the socket.
fn ensure_notified(dir: &File, name: &OsStr) -> io::Result<()> {
    match send(&sender()?, dir, name) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
        sent => sent,
    }
}

fn send(sender: &UnixDatagram, dir: &File, name: &OsStr) -> io::Result<()> {
    sender.send_to(&[1], short_path(dir, name)).map(|_| ())
}

fn sender() -> io::Result<UnixDatagram> {
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    Ok(sender)
}

fn make_folder(folder: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Returns a short path to `name` through `/proc/self/fd`, because a socket address holds only 108 bytes of path (unix(7)).
fn short_path(dir: &File, name: &OsStr) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_counts_as_notified() {
        let folder = tempfile::tempdir().unwrap();
        let dir = File::open(folder.path()).unwrap();
        let wake_socket = UnixDatagram::bind(folder.path().join("bell")).unwrap();
        wake_socket.set_nonblocking(true).unwrap();
        let name = OsStr::new("bell");
        while send(&sender().unwrap(), &dir, name).is_ok() {}
        ensure_notified(&dir, name).unwrap();
        assert_eq!(wake_socket.recv(&mut [0]).unwrap(), 1);
    }
}

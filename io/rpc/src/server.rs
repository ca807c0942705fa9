//! The socket server: one thread accepts connections, and each connection gets its own thread.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{
    AddressFamily, Backlog, Shutdown, SockFlag, SockType, bind, connect, getsockopt, listen, shutdown, socket,
};
use nix::unistd::geteuid;
use tartan_api::rpc::{Answer, Failure, FailureCode, MAX_MESSAGE, Request};

use crate::slots::{Slot, Slots};
use crate::wire::{self, WireError};
use crate::{RpcError, address};

/// Maximum number of connections that are served at once. Further ones wait in the socket's backlog. A low file descriptor
/// limit (RLIMIT_NOFILE) reduces this number.
pub const MAX_CONNECTIONS: usize = 256;
/// Number of file descriptors that are reserved for the rest of the process.
const SPARE_DESCRIPTORS: u64 = 64;
/// Maximum time for a client to send its request, and again to read the response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`Serving::shutdown`] waits for requests that are being served.
pub const DRAIN: Duration = Duration::from_secs(5);

/// Stack size of a connection's thread, in bytes. Requests nest at most 128 levels deep (serde_json's limit).
const STACK_BYTES: usize = 1 << 20;
/// Delay before the next accept when the process is out of file descriptors or threads.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The agent's request handler.
pub trait Handler: Send + Sync {
    /// Handles a request from `client`. `netns` is the file descriptor that was sent with it. Called from many threads at once.
    fn handle(&self, request: Request, netns: Option<OwnedFd>, client: Client) -> Answer;
}

/// The connection of the client that sent a request.
#[derive(Debug, Clone)]
pub struct Client(Arc<UnixStream>);

impl Client {
    /// Returns true if the client has disconnected, for example because it was killed, so that a response would be lost.
    pub fn is_gone(&self) -> bool {
        // Clients never half-close, so checking POLLHUP, which means a full close, is enough (net/unix/af_unix.c, unix_poll).
        let mut polled = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        poll(&mut polled, PollTimeout::ZERO).is_ok()
            && polled.iter().any(|fd| fd.revents().is_some_and(|events| events.contains(PollFlags::POLLHUP)))
    }
}

/// A socket that is bound and not yet served: clients wait in its backlog.
#[derive(Debug)]
pub struct Server {
    listener: UnixListener,
    name: SocketName,
}

/// A running server. It stops when it is dropped or shut down.
#[derive(Debug)]
pub struct Serving {
    listener: Arc<UnixListener>,
    slots: Arc<Slots>,
    accepting: Option<JoinHandle<()>>,
    name: SocketName,
}

/// Owns the socket's file, and unlinks it when dropped.
#[derive(Debug)]
pub struct SocketName {
    path: PathBuf,
    /// The socket file's device and inode, which prevent unlinking a newer socket at the same path.
    file: (u64, u64),
}

impl Server {
    /// Binds the socket with mode 0600, and creates its directory with mode 0755. Replaces a stale socket that no process
    /// listens on.
    ///
    /// # Errors
    /// Returns [`RpcError::InUse`] if another process listens on the socket. Also fails if a file operation fails.
    pub fn bind(path: &Path) -> Result<Server, RpcError> {
        let invalid = || RpcError::Path { path: path.into() };
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).ok_or_else(invalid)?;
        let name = path.file_name().ok_or_else(invalid)?;
        DirBuilder::new().recursive(true).mode(0o755).create(folder).map_err(file("create", folder))?;
        // Two agents that start at once must not both find a stale socket.
        let _lock = lock(folder)?;
        check_path_is_free(path)?;
        let mut hidden = std::ffi::OsString::from(".");
        hidden.push(name);
        bind_beside(path, &folder.join(hidden))
    }

    /// Returns the listener, for use with another protocol, and the guard for the socket's file. Keep the guard for as long as
    /// the socket is served.
    pub fn into_parts(self) -> (UnixListener, SocketName) {
        (self.listener, self.name)
    }

    /// Starts serving requests in the background, until the returned [`Serving`] is dropped or shut down.
    ///
    /// # Errors
    /// Fails if the accept thread cannot be started.
    pub fn serve(self, handler: Arc<dyn Handler>) -> Result<Serving, RpcError> {
        let Server { listener, name } = self;
        let listener = Arc::new(listener);
        let slots = Arc::new(Slots::new(connection_limit()));
        let accepting = thread::Builder::new()
            .name("rpc".into())
            .spawn({
                let (listener, slots) = (listener.clone(), slots.clone());
                move || accept(&listener, &slots, &handler)
            })
            .map_err(file("start a thread for", &name.path))?;
        Ok(Serving { listener, slots, accepting: Some(accepting), name })
    }
}

impl Serving {
    /// Returns the socket's path.
    pub fn path(&self) -> &Path {
        &self.name.path
    }

    /// Stops accepting connections, unlinks the socket, and waits up to [`DRAIN`] for requests in progress.
    pub fn shutdown(self) {
        let slots = self.slots.clone();
        drop(self);
        slots.drain(DRAIN);
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.slots.close();
        // Wakes the accepting thread with EINVAL (net/unix/af_unix.c, unix_accept).
        let woken = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
        if let Some(thread) = self.accepting.take().filter(|_| woken.is_ok()) {
            thread.join().ok();
        }
    }
}

impl Drop for SocketName {
    fn drop(&mut self) {
        let ours = |found: fs::Metadata| (found.dev(), found.ino()) == self.file;
        if fs::symlink_metadata(&self.path).is_ok_and(ours) {
            fs::remove_file(&self.path).ok();
        }
    }
}

/// Returns the number of connections that the file descriptor limit allows. Each needs one descriptor, and a CNI ADD brings a
/// second one.
fn connection_limit() -> usize {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    let connection_limit = limit.saturating_sub(SPARE_DESCRIPTORS) / 2;
    usize::try_from(connection_limit).unwrap_or(MAX_CONNECTIONS).clamp(1, MAX_CONNECTIONS)
}

/// Locks a directory against other processes that bind a socket in it. Dropping the result releases the lock.
fn lock(folder: &Path) -> Result<Flock<File>, RpcError> {
    let opened = File::open(folder).map_err(file("open", folder))?;
    Flock::lock(opened, FlockArg::LockExclusive).map_err(|(_, errno)| file("lock", folder)(errno.into()))
}

/// Checks that `path` does not exist, or is a stale socket that no process listens on.
fn check_path_is_free(path: &Path) -> Result<(), RpcError> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(file("inspect", path)(error)),
        Ok(found) if !found.file_type().is_socket() => {
            return Err(RpcError::NotASocket { path: path.into() });
        }
        Ok(_) => {}
    }
    let probe = || {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let probe = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
        let (address, _folder) = address::of(path)?;
        connect(probe.as_raw_fd(), &address)
    };
    match probe() {
        Err(Errno::ECONNREFUSED | Errno::ENOENT) => Ok(()),
        // EAGAIN means that the backlog is full, so a process is listening.
        Ok(()) | Err(Errno::EAGAIN) => Err(RpcError::InUse { path: path.into() }),
        Err(errno) => Err(file("connect to", path)(errno.into())),
    }
}

/// Binds the socket in a private directory and then renames it to `path`, so that it never appears with the wrong mode.
fn bind_beside(path: &Path, hidden: &Path) -> Result<Server, RpcError> {
    // A process that was killed while binding may have left the directory behind. Removing it is safe under the lock.
    fs::remove_dir_all(hidden).or_else(absent).map_err(file("remove", hidden))?;
    DirBuilder::new().mode(0o700).create(hidden).map_err(file("create", hidden))?;
    let bound = bind_in(hidden, path);
    fs::remove_dir_all(hidden).or_else(absent).map_err(file("remove", hidden))?;
    bound
}

fn bind_in(hidden: &Path, path: &Path) -> Result<Server, RpcError> {
    let inside = hidden.join("s");
    let refused = |errno: Errno| file("bind", path)(errno.into());
    let socket =
        socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).map_err(refused)?;
    let (address, _folder) = address::of(&inside).map_err(refused)?;
    bind(socket.as_raw_fd(), &address).map_err(refused)?;
    fs::set_permissions(&inside, Permissions::from_mode(0o600)).map_err(file("set the mode of", path))?;
    listen(&socket, Backlog::MAXCONN).map_err(refused)?;
    let found = fs::symlink_metadata(&inside).map_err(file("inspect", path))?;
    fs::rename(&inside, path).map_err(file("move the socket to", path))?;
    let name = SocketName { path: path.into(), file: (found.dev(), found.ino()) };
    Ok(Server { listener: socket.into(), name })
}

fn absent(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn accept(listener: &UnixListener, slots: &Arc<Slots>, handler: &Arc<dyn Handler>) {
    let mut said = false;
    while let Some(slot) = slots.take() {
        let started = listener.accept().and_then(|(stream, _)| start(stream, slot, handler.clone()));
        match started {
            Ok(()) => said = false,
            Err(_) if slots.is_closed() => return,
            Err(error) => {
                if !std::mem::replace(&mut said, true) {
                    tracing::warn!(%error, "cannot handle a client connection");
                }
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }
}

fn start(stream: UnixStream, slot: Slot, handler: Arc<dyn Handler>) -> io::Result<()> {
    let run = move || {
        let _slot = slot;
        serve(Client(Arc::new(stream)), handler.as_ref());
    };
    thread::Builder::new().name("rpc-request".into()).stack_size(STACK_BYTES).spawn(run).map(drop)
}

fn serve(client: Client, handler: &dyn Handler) {
    let stream = client.0.as_ref();
    let answer = match request(stream) {
        Ok((request, netns)) => handler.handle(request, netns, client.clone()),
        Err(failure) => Answer::Error(failure),
    };
    let mut line = line(&answer);
    line.push(b'\n');
    if let Err(error) = wire::send(stream, &line, None, Instant::now() + REQUEST_TIMEOUT) {
        tracing::debug!(?error, "cannot send the response to a client");
    }
}

/// Checks the client's credentials and reads its request. On error, returns the failure to send to the client.
fn request(stream: &UnixStream) -> Result<(Request, Option<OwnedFd>), Failure> {
    let peer = getsockopt(stream, PeerCredentials).map_err(|errno| refusal(errno.to_string()))?;
    if peer.uid() != 0 && peer.uid() != geteuid().as_raw() {
        return Err(refusal(format!("user {} may not use the agent's API: root is required", peer.uid())));
    }
    let (line, netns) =
        wire::receive(stream, Instant::now() + REQUEST_TIMEOUT).map_err(failure_from_wire_error)?;
    let request = serde_json::from_slice(&line).map_err(|error| {
        refusal(format!("the request cannot be read: {error}; check that both programs are the same release"))
    })?;
    Ok((request, netns))
}

fn failure_from_wire_error(error: WireError) -> Failure {
    match error {
        WireError::Timeout => {
            refusal(format!("no complete request received within {} s", REQUEST_TIMEOUT.as_secs()))
        }
        WireError::Long => {
            refusal(format!("the request is longer than {MAX_MESSAGE} bytes; send it in parts"))
        }
        WireError::End => refusal("the request is incomplete: no newline at its end".into()),
        WireError::System(Errno::EMFILE | Errno::ENFILE) => {
            let message = "the agent has no file descriptors left; raise its limit (LimitNOFILE, ulimit -n)";
            Failure { code: FailureCode::TryAgain, message: message.into() }
        }
        WireError::System(errno) => refusal(errno.to_string()),
    }
}

fn line(answer: &Answer) -> Vec<u8> {
    let too_long = |line: &Vec<u8>| line.len() > MAX_MESSAGE;
    match serde_json::to_vec(answer) {
        Ok(line) if !too_long(&line) => line,
        // The response is too long, or has a map with non-string keys. The error that replaces it can always be encoded.
        _ => serde_json::to_vec(&invalid(format!("the response exceeds {MAX_MESSAGE} bytes of JSON")))
            .unwrap_or_default(),
    }
}

fn invalid(message: String) -> Answer {
    Answer::Error(refusal(message))
}

fn refusal(message: String) -> Failure {
    Failure { code: FailureCode::Invalid, message }
}

fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RpcError {
    move |source| RpcError::File { action, path: path.into(), source }
}

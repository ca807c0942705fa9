//! Creates, finds and enters network namespaces, compatibly with `ip netns`.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::fstat;
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};
use nix::unistd::Pid;
use thiserror::Error;

/// The directory in which named namespaces are bind-mounted (ip-netns(8)).
pub const DIRECTORY: &str = "/run/netns";

/// Uniquely identifies a namespace by the device and inode number of its file (namespaces(7)).
pub type NetnsId = (u64, u64);

/// A failure to create, open or enter a network namespace.
#[derive(Debug, Error)]
pub enum NetnsError {
    /// The file exists but is not a network namespace.
    #[error("{} is not a network namespace", path.display())]
    NotANamespace { path: PathBuf },
    /// The name is not a valid file name in `/run/netns`.
    #[error("{name:?} is not a valid name for a network namespace: use at most 255 bytes without '/'")]
    Name { name: String },
    /// A file operation failed.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The namespace could not be created, inspected or entered.
    #[error("cannot {action} the network namespace")]
    System {
        /// The operation that failed.
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

/// Creates a named namespace, like `ip netns add`. Its loopback interface is down.
///
/// # Errors
/// Fails if the name is taken or is not a valid file name, or without `CAP_SYS_ADMIN`.
pub fn create(name: &str) -> Result<OwnedFd, NetnsError> {
    let path = path_of(name)?;
    share_directory()?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o444)
        .open(&path)
        .map_err(file_error("create", &path))?;
    match run_on_new_thread(|| unshare_and_bind(&path)) {
        Ok(Ok(())) => open(&path),
        Ok(Err(error)) | Err(error) => {
            // Do not leave an empty file that looks like a namespace. Report the original error even if this cleanup
            // fails.
            fs::remove_file(&path).ok();
            Err(error)
        }
    }
}

/// Removes a namespace's name, like `ip netns delete`. Returns false if the name did not exist. The namespace itself
/// lives on until its last process exits and its last descriptor is closed.
///
/// # Errors
/// Fails if the name is not a valid file name, or if the file cannot be unmounted or removed.
pub fn remove(name: &str) -> Result<bool, NetnsError> {
    let path = path_of(name)?;
    match umount2(&path, MntFlags::MNT_DETACH) {
        // EINVAL: the file is not a mount point, because the process that created or removed it was interrupted.
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(file_error("unmount", &path)(errno.into())),
    }
    match fs::remove_file(&path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(file_error("remove", &path)(error)),
    }
}

/// Opens a namespace by path, such as `/run/netns/NAME` or `/proc/PID/ns/net`.
///
/// # Errors
/// Returns [`NetnsError::NotANamespace`] for any other kind of file, and [`NetnsError::File`] if the file cannot be
/// opened.
pub fn open(path: &Path) -> Result<OwnedFd, NetnsError> {
    // O_NONBLOCK prevents blocking if the path is a FIFO.
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let netns = OwnedFd::from(opened.map_err(file_error("open", path))?);
    let not_a_namespace = || NetnsError::NotANamespace { path: path.into() };
    let stat = fstatfs(&netns).map_err(|errno| file_error("inspect", path)(errno.into()))?;
    if stat.filesystem_type() != NSFS_MAGIC {
        return Err(not_a_namespace());
    }
    // setns(2) fails with EINVAL for other types of namespace.
    match run_in(netns.as_fd(), || ()) {
        Ok(()) => Ok(netns),
        Err(NetnsError::System { source, .. }) if source.raw_os_error() == Some(libc::EINVAL) => {
            Err(not_a_namespace())
        }
        Err(error) => Err(error),
    }
}

/// Opens the calling thread's network namespace.
///
/// # Errors
/// Fails if /proc is not mounted.
pub fn current() -> Result<OwnedFd, NetnsError> {
    let path = Path::new("/proc/thread-self/ns/net");
    Ok(File::open(path).map_err(file_error("open", path))?.into())
}

/// Returns the sorted names in `/run/netns`.
///
/// # Errors
/// Fails if the directory cannot be read. A missing directory counts as empty.
pub fn list() -> Result<Vec<String>, NetnsError> {
    let entries = match fs::read_dir(DIRECTORY) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(file_error("read", Path::new(DIRECTORY))(error)),
    };
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    names.sort();
    Ok(names)
}

/// Runs a function on a new thread inside a namespace and waits for the result. A panic propagates to the caller.
///
/// # Errors
/// Fails, without running the function, if the namespace cannot be entered.
pub fn run_in<T: Send>(netns: BorrowedFd<'_>, run: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    run_on_new_thread(|| enter(netns).map(|()| run()))?
}

/// Runs a function on a new thread in a new, unnamed namespace, which ends with the thread.
pub(crate) fn run_in_new<T: Send>(run: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    run_on_new_thread(|| unshare(CloneFlags::CLONE_NEWNET).map_err(system_error("make")).map(|()| run()))?
}

/// Moves the calling thread into a namespace permanently.
///
/// # Errors
/// Fails if the descriptor is not a network namespace, or without `CAP_SYS_ADMIN`.
pub fn enter(netns: BorrowedFd<'_>) -> Result<(), NetnsError> {
    setns(netns, CloneFlags::CLONE_NEWNET).map_err(system_error("enter"))
}

/// Returns the unique ID of a namespace.
///
/// # Errors
/// Fails if fstat(2) fails on the descriptor.
pub fn id(netns: BorrowedFd<'_>) -> Result<NetnsId, NetnsError> {
    fstat(netns).map(|stat| (stat.st_dev, stat.st_ino)).map_err(system_error("inspect"))
}

/// Returns the processes whose main thread is in one of these namespaces. Processes that exit during the scan or cannot
/// be inspected are skipped.
pub fn processes_in(ids: &[NetnsId]) -> Vec<Pid> {
    let wanted: BTreeSet<NetnsId> = ids.iter().copied().collect();
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid: &i32| {
            fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_ok_and(|stat| wanted.contains(&(stat.dev(), stat.ino())))
        })
        .map(Pid::from_raw)
        .collect()
}

fn path_of(name: &str) -> Result<PathBuf, NetnsError> {
    let is_valid =
        (1..=255).contains(&name.len()) && !name.contains(['/', '\0']) && name != "." && name != "..";
    if is_valid {
        Ok(Path::new(DIRECTORY).join(name))
    } else {
        Err(NetnsError::Name { name: name.chars().take(255).collect() })
    }
}

/// Makes `/run/netns` a shared mount point, so that mounts and unmounts propagate to other mount namespaces. Otherwise
/// a name that is removed here would stay busy there (iproute2, `ip/ipnetns.c`).
fn share_directory() -> Result<(), NetnsError> {
    let path = Path::new(DIRECTORY);
    DirBuilder::new().recursive(true).mode(0o755).create(path).map_err(file_error("create", path))?;
    // Take a lock: two processes that bind-mount the directory concurrently would hide each other's namespaces.
    let opened = File::open(path).map_err(file_error("open", path))?;
    let locked = Flock::lock(opened, FlockArg::LockExclusive);
    let _lock = locked.map_err(|(_, errno)| file_error("lock", path)(errno.into()))?;
    let share =
        || mount(None::<&str>, path, None::<&str>, MsFlags::MS_SHARED | MsFlags::MS_REC, None::<&str>);
    let shared = match share() {
        Err(Errno::EINVAL) => {
            mount(Some(path), path, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
                .and_then(|()| share())
        }
        other => other,
    };
    shared.map_err(|errno| file_error("share", path)(errno.into()))
}

fn unshare_and_bind(path: &Path) -> Result<(), NetnsError> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(system_error("make"))?;
    mount(Some("/proc/thread-self/ns/net"), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .map_err(|errno| file_error("mount the namespace at", path)(errno.into()))
}

fn run_on_new_thread<T: Send>(run: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("netns".into())
            .spawn_scoped(scope, run)
            .map_err(|source| NetnsError::System { action: "start a thread for", source })?;
        thread.join().map_or_else(|panic| std::panic::resume_unwind(panic), Ok)
    })
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> NetnsError {
    move |source| NetnsError::File { action, path: path.into(), source }
}

fn system_error(action: &'static str) -> impl FnOnce(Errno) -> NetnsError {
    move |errno| NetnsError::System { action, source: errno.into() }
}

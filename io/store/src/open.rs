//! Opens the SQLite file, and checks that it is usable as a store.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::sys::statfs::statfs;
use nix::unistd::{AccessFlags, access};
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior, ffi};

use crate::database::{Database, FileId, Session, level};
use crate::lease::{BOOT_ID, boot_id};
use crate::{Clock, Durability};

/// The reason why a SQLite file could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The path is a directory instead of a file.
    #[error("{} is a directory, not a file: specify a file in it, for instance sqlite://{}/tartan.db", .path.display(), .path.display())]
    IsFolder { path: PathBuf },

    /// The file is damaged, or not a database at all.
    #[error("{} is damaged or not a SQLite database: restore a backup, or move it away to begin with an empty store", .path.display())]
    Corrupt { path: PathBuf },

    /// The file is a database of another program.
    #[error("{} is a database of another program (application id {found:#010x}): set `store` to a different file", .path.display())]
    Foreign {
        path: PathBuf,
        /// The file's SQLite application ID, or 0 if it has none.
        found: u32,
    },

    /// The file was written by a newer Tartan.
    #[error("{} has schema {found}, this Tartan supports up to {known}: run the newer Tartan, or restore a backup \
     from before the upgrade", .path.display())]
    NewerSchema {
        path: PathBuf,
        /// The file's schema version.
        found: i32,
        /// The newest schema version that this program knows.
        known: i32,
    },

    /// The file is on a network filesystem.
    #[error("{} is on {filesystem}, a network filesystem, where SQLite's locks are unreliable: use a local disk, or \
     etcd for several machines", .path.display())]
    NetworkFilesystem {
        /// The file or its directory.
        path: PathBuf,
        /// The filesystem's name.
        filesystem: &'static str,
    },

    /// The process lacks permission to read and write the file or its directory.
    #[error("no permission to read and write {}: run as root, or give this user access to the file and its directory", .path.display())]
    Permission {
        /// The file or directory that could not be accessed.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },

    /// Any other error from the operating system.
    #[error("cannot open {} (the setting `store`)", .path.display())]
    System {
        /// The file or directory that could not be accessed.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },

    /// Any other error from SQLite.
    #[error("SQLite cannot open {} (the setting `store`)", .path.display())]
    Sqlite {
        path: PathBuf,
        /// SQLite's error.
        #[source]
        source: rusqlite::Error,
    },
}

/// The SQLite application ID that identifies Tartan's databases: "TRTN" in ASCII.
const APPLICATION_ID: i32 = 0x5452_544e;

/// The schema version that this program writes.
const SCHEMA: i32 = 1;

/// SQLite keeps the index of the write-ahead log in a file, so that processes can share the database. If the disk has no space for
/// that file, the exclusive variant keeps the index in memory and locks other processes out (sqlite.org/vfs.html).
const SHARED_VFS: &str = "unix";
const EXCLUSIVE_VFS: &str = "unix-excl";

/// How long to wait for another process's write lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Files below this size get an integrity check when they are opened. The check takes on the order of ten milliseconds.
const PROBE_MAX: u64 = 16 << 20;

/// Size of a connection's page cache, in KiB. It can be small, because the kernel caches the file too. A larger transaction
/// spills pages to the write-ahead log before it commits.
const CACHE_KIB: i64 = 256;

/// The size in bytes to which the write-ahead log is truncated after a burst of writes.
const LOG_FILE_MAX: i64 = 4 << 20;

const TABLES: &str = "
CREATE TABLE entry (key TEXT PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL) STRICT;
CREATE TABLE log (revision INTEGER PRIMARY KEY, key TEXT NOT NULL) STRICT;
CREATE TABLE lease (name TEXT PRIMARY KEY, holder TEXT NOT NULL, boot TEXT NOT NULL, expires_ms INTEGER NOT NULL) STRICT;
";

/// Magic numbers (linux/magic.h) of filesystems that several machines can share. FUSE is allowed, because it may be local.
const NETWORK_FILESYSTEMS: [(u32, &str); 11] = [
    (0x6969, "NFS"),
    (0x517b, "SMB"),
    (0xff53_4d42, "CIFS"),
    (0xfe53_4d42, "SMB2"),
    (0x00c3_6400, "Ceph"),
    (0x0102_1997, "9P"),
    (0x0116_1970, "GFS2"),
    (0x7461_636f, "OCFS2"),
    (0x5346_414f, "AFS"),
    (0x6b41_4653, "AFS"),
    (0x0bd0_0bd0, "Lustre"),
];

/// Opens the database at `path`, and creates it if it does not exist. Leases are timed with `clock`.
pub(crate) fn open(path: &Path, clock: Clock) -> Result<Database, OpenError> {
    let path = make_file(path)?;
    let database = open_file(path.clone(), clock)?;
    // overlayfs copies a file up from a lower layer when it is first opened for writing, and the copy may have different device
    // and inode numbers (Documentation/filesystems/overlayfs.rst, "Inode properties"). They are stable after that, so reopen
    // the file.
    if fs::metadata(&path).is_ok_and(|now| FileId::from(&now) != database.file) {
        drop(database);
        return open_file(path, clock);
    }
    Ok(database)
}

fn open_file(path: PathBuf, clock: Clock) -> Result<Database, OpenError> {
    let metadata = fs::metadata(&path).map_err(|source| system(&path, source))?;
    let boot = boot_id().map_err(|source| system(Path::new(BOOT_ID), source))?;
    let mut connection = match connect(&path, SHARED_VFS) {
        Err(OpenError::Sqlite { source, .. }) if lacks_space_for_index(&source) => {
            connect(&path, EXCLUSIVE_VFS)
        }
        connection => connection,
    }?;
    probe(&connection, &path, metadata.len())?;
    prepare(&mut connection).map_err(|source| sqlite(&path, source))?;
    recognize(&connection, &path)?;
    let mut watchers = path.clone().into_os_string();
    watchers.push(".watch");
    let session = Session { connection, durability: Durability::Crash };
    Ok(Database {
        file: FileId::from(&metadata),
        watchers: watchers.into(),
        session: Mutex::new(session),
        boot,
        clock,
        path,
    })
}

/// Creates the file and its directory if necessary. Returns the file's canonical path.
fn make_file(path: &Path) -> Result<PathBuf, OpenError> {
    let path = std::path::absolute(path).map_err(|source| system(path, source))?;
    if path.is_dir() {
        return Err(OpenError::IsFolder { path });
    }
    if let Some(folder) = path.parent() {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
        made.map_err(|source| system(folder, source))?;
        refuse_network(folder)?;
    }
    make_empty(&path)?;
    let path = path.canonicalize().map_err(|source| system(&path, source))?;
    refuse_network(&path)?;
    Ok(path)
}

/// Creates an empty file unless it exists. Uses mknod, because opening and closing the file here would drop the locks that
/// another connection in this process holds on it (sqlite.org/howtocorrupt.html, section 2.2).
fn make_empty(path: &Path) -> Result<(), OpenError> {
    match mknod(path, SFlag::S_IFREG, Mode::S_IRUSR | Mode::S_IWUSR, 0) {
        Ok(()) => sync_folder(path).map_err(|source| system(path, source)),
        Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(system(path, errno.into())),
    }
}

/// Syncs the file's parent directory. Without this, a power loss could lose the directory entry even though the content was
/// synced.
fn sync_folder(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

fn refuse_network(path: &Path) -> Result<(), OpenError> {
    let filesystem = statfs(path).map_err(|errno| system(path, errno.into()))?.filesystem_type();
    // The type of this field differs between C libraries in width and sign. The magic numbers all fit in 32 bits.
    match network_filesystem(filesystem.0 as u32) {
        Some(filesystem) => Err(OpenError::NetworkFilesystem { path: path.to_owned(), filesystem }),
        None => Ok(()),
    }
}

fn network_filesystem(magic: u32) -> Option<&'static str> {
    NETWORK_FILESYSTEMS.iter().find(|(known, _)| *known == magic).map(|(_, name)| *name)
}

fn lacks_space_for_index(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_extended_error_code(), Some(ffi::SQLITE_IOERR_SHMSIZE | ffi::SQLITE_IOERR_SHMOPEN))
}

fn connect(path: &Path, vfs: &str) -> Result<Connection, OpenError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection =
        Connection::open_with_flags_and_vfs(path, flags, vfs).map_err(|source| sqlite(path, source))?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(|source| sqlite(path, source))?;
    // SQLite silently falls back to read-only mode if it cannot write the file.
    if connection.is_readonly("main").map_err(|source| sqlite(path, source))? {
        // Find the cause. It is EROFS if the filesystem is mounted read-only, for example after a disk error.
        let errno = access(path, AccessFlags::W_OK).err().unwrap_or(Errno::EACCES);
        return Err(system(path, errno.into()));
    }
    recognize(&connection, path)?;
    Ok(connection)
}

/// Rejects a database of another program or with a newer schema. This runs before anything is written.
fn recognize(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    match identify(connection).map_err(|source| sqlite(path, source))? {
        Identity::Empty | Identity::Ours(..=SCHEMA) => Ok(()),
        Identity::Ours(found) => Err(OpenError::NewerSchema { path: path.to_owned(), found, known: SCHEMA }),
        Identity::Foreign(found) => Err(OpenError::Foreign { path: path.to_owned(), found }),
    }
}

enum Identity {
    Empty,
    Ours(i32),
    Foreign(u32),
}

fn identify(connection: &Connection) -> rusqlite::Result<Identity> {
    // Use one statement to get one consistent snapshot, because another process may be creating the tables right now.
    connection.query_row(
        "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema)
         FROM pragma_application_id, pragma_user_version",
        [],
        |row| {
            let (application, version, objects): (i32, i32, i64) = (row.get(0)?, row.get(1)?, row.get(2)?);
            Ok(match (application, objects) {
                (APPLICATION_ID, _) => Identity::Ours(version),
                (0, 0) => Identity::Empty,
                _ => Identity::Foreign(application.cast_unsigned()),
            })
        },
    )
}

/// Checks a small file for corruption. For a large file, the only check is that its schema was read successfully.
fn probe(connection: &Connection, path: &Path, size: u64) -> Result<(), OpenError> {
    if size >= PROBE_MAX {
        return Ok(());
    }
    let finding: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(|source| sqlite(path, source))?;
    if finding == "ok" { Ok(()) } else { Err(OpenError::Corrupt { path: path.to_owned() }) }
}

fn prepare(connection: &mut Connection) -> rusqlite::Result<()> {
    use_write_ahead_log(connection)?;
    connection.pragma_update(None, "synchronous", level(Durability::Crash))?;
    connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
    connection.pragma_update_and_check(None, "journal_size_limit", LOG_FILE_MAX, |_| Ok(()))?;
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if matches!(identify(&transaction)?, Identity::Empty) {
        transaction.execute_batch(TABLES)?;
        transaction.pragma_update(None, "application_id", APPLICATION_ID)?;
        transaction.pragma_update(None, "user_version", SCHEMA)?;
    }
    transaction.commit()
}

/// Switches the database to WAL mode. Retries while it is busy, because SQLite's busy timeout does not apply when two processes
/// switch a new file at the same time.
fn use_write_ahead_log(connection: &Connection) -> rusqlite::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(())) {
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                    && Instant::now() < deadline =>
            {
                thread::sleep(Duration::from_millis(10));
            }
            outcome => return outcome,
        }
    }
}

fn system(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    match source.kind() {
        ErrorKind::PermissionDenied => OpenError::Permission { path, source },
        _ => OpenError::System { path, source },
    }
}

fn sqlite(path: &Path, source: rusqlite::Error) -> OpenError {
    match source.sqlite_error_code() {
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => {
            OpenError::Corrupt { path: path.to_owned() }
        }
        Some(ErrorCode::CannotOpen | ErrorCode::PermissionDenied | ErrorCode::ReadOnly) => {
            OpenError::Permission { path: path.to_owned(), source: ErrorKind::PermissionDenied.into() }
        }
        _ => OpenError::Sqlite { path: path.to_owned(), source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_filesystems_are_known_by_their_magic() {
        assert_eq!(network_filesystem(0x6969), Some("NFS"));
        assert_eq!(network_filesystem(0xff53_4d42), Some("CIFS"));
        assert_eq!(network_filesystem(0x0102_1997), Some("9P"));
        assert_eq!(network_filesystem(0xef53), None, "ext4");
        assert_eq!(network_filesystem(0x6573_5546), None, "FUSE");
    }

    #[test]
    fn read_only_filesystem_is_not_a_permission_error() {
        let error = system(Path::new("/s.db"), Errno::EROFS.into());
        assert!(matches!(error, OpenError::System { .. }), "{error:?}");
    }
}

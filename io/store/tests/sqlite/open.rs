//! Tests of opening a database: the files that are created, and each error with its message.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::thread;

use crate::place::Place;
use nix::unistd::{Uid, geteuid, setfsuid};
use rusqlite::Connection;
use tartan_store::{OpenError, Sqlite, Store};
use tartan_testkit::store_suite::put;
use tartan_testkit::{lacks_host_users, skip};

fn refusal(path: &Path) -> OpenError {
    Sqlite::open(path).err().unwrap()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn new_file_and_directory_are_owner_only() {
    let mut place = Place::new();
    let folder = place.folder.path().join("var/lib");
    place.file = folder.join("tartan.db");
    let store = place.open();
    put(&store, "a", "");
    let _watch = store.watch("", tartan_store::Revision(0)).unwrap();
    assert_eq!(mode(&place.file), 0o600);
    assert_eq!(mode(&folder.join("tartan.db-wal")), 0o600);
    assert_eq!(mode(&folder), 0o700);
    assert_eq!(mode(&folder.join("tartan.db.watch")), 0o700);
}

#[test]
fn large_file_can_be_reopened() {
    let place = Place::new();
    let store = place.open();
    for key in 0..20 {
        let value = vec![key; 1 << 20];
        store
            .put(&format!("k{key}"), &value, tartan_store::Expect::Any, tartan_store::Durability::Crash)
            .unwrap();
    }
    drop(store);
    assert!(fs::metadata(&place.file).unwrap().len() > 16 << 20);
    assert_eq!(place.open().list("").unwrap().entries.len(), 20);
}

#[test]
fn a_folder_is_refused() {
    let place = Place::new();
    let path = place.folder.path();
    let error = refusal(path);
    assert!(matches!(error, OpenError::IsFolder { .. }), "{error:?}");
    let shown = path.display();
    assert_eq!(
        error.to_string(),
        format!(
            "{shown} is a directory, not a file: specify a file in it, for instance sqlite://{shown}/tartan.db"
        )
    );
}

#[test]
fn text_is_refused_as_corrupt_and_left_alone() {
    let place = Place::new();
    let text = "store: sqlite\n".repeat(100);
    fs::write(&place.file, &text).unwrap();
    let error = refusal(&place.file);
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error:?}");
    assert_eq!(
        error.to_string(),
        format!(
            "{} is damaged or not a SQLite database: restore a backup, or move it away to begin with an empty store",
            place.file.display()
        )
    );
    assert_eq!(fs::read_to_string(&place.file).unwrap(), text);
}

#[test]
fn a_damaged_database_is_refused() {
    let place = Place::new();
    let store = place.open();
    for key in 0..500 {
        put(&store, &format!("key/{key}"), "value");
    }
    drop(store);
    let mut bytes = fs::read(&place.file).unwrap();
    let whole = bytes.clone();
    bytes[4096..12288].fill(0xa5);
    fs::write(&place.file, &bytes).unwrap();
    assert!(matches!(refusal(&place.file), OpenError::Corrupt { .. }));
    fs::write(&place.file, &whole[..whole.len() / 2]).unwrap();
    assert!(matches!(refusal(&place.file), OpenError::Corrupt { .. }));
    fs::write(&place.file, &whole).unwrap();
    assert_eq!(place.open().list("").unwrap().entries.len(), 500);
}

#[test]
fn a_database_of_another_program_is_refused_and_left_alone() {
    let place = Place::new();
    let other = Connection::open(&place.file).unwrap();
    other.execute_batch("CREATE TABLE kine (id INTEGER); PRAGMA user_version = 1;").unwrap();
    drop(other);
    let before = fs::read(&place.file).unwrap();
    let error = refusal(&place.file);
    assert!(matches!(error, OpenError::Foreign { found: 0, .. }), "{error:?}");
    assert_eq!(
        error.to_string(),
        format!(
            "{} is a database of another program (application id 0x00000000): set `store` to a different file",
            place.file.display()
        )
    );
    assert_eq!(fs::read(&place.file).unwrap(), before);
}

#[test]
fn a_newer_schema_is_refused() {
    let place = Place::new();
    drop(place.open());
    Connection::open(&place.file).unwrap().pragma_update(None, "user_version", 7).unwrap();
    let error = refusal(&place.file);
    assert!(matches!(error, OpenError::NewerSchema { found: 7, known: 1, .. }), "{error:?}");
    assert_eq!(
        error.to_string(),
        format!(
            "{} has schema 7, this Tartan supports up to 1: run the newer Tartan, or restore a backup from before the upgrade",
            place.file.display()
        )
    );
}

#[test]
fn network_filesystem_error_has_expected_message() {
    // Mounting a network filesystem needs a server, so only the message is tested here. Detection has a unit test in
    // `src/open.rs`.
    let error = OpenError::NetworkFilesystem { path: "/net/tartan.db".into(), filesystem: "NFS" };
    assert_eq!(
        error.to_string(),
        "/net/tartan.db is on NFS, a network filesystem, where SQLite's locks are unreliable: use a local disk, or etcd for several machines"
    );
}

#[test]
fn unwritable_path_is_refused() {
    if !geteuid().is_root() {
        return skip("only root can become another user");
    }
    if lacks_host_users() {
        return;
    }
    let place = Place::new();
    drop(place.open());
    let nobody = Uid::from_raw(65534);
    let as_nobody = |path: &Path| {
        thread::scope(|scope| {
            let opening = scope.spawn(|| {
                // This affects only the current thread, and drops root's file access privileges (setfsuid(2)).
                setfsuid(nobody);
                refusal(path)
            });
            opening.join().unwrap()
        })
    };
    let closed = as_nobody(&place.folder.path().join("sub/tartan.db"));
    assert!(matches!(closed, OpenError::Permission { .. }), "{closed:?}");
    assert_eq!(
        closed.to_string(),
        format!(
            "no permission to read and write {}: run as root, or give this user access to the file and its directory",
            place.folder.path().join("sub").display()
        )
    );

    fs::set_permissions(place.folder.path(), Permissions::from_mode(0o777)).unwrap();
    for file in [0o600, 0o644] {
        fs::set_permissions(&place.file, Permissions::from_mode(file)).unwrap();
        let error = as_nobody(&place.file);
        assert!(matches!(&error, OpenError::Permission { path, .. } if *path == place.file), "{error:?}");
    }
}

#[test]
fn file_in_place_of_directory_is_a_system_error() {
    let place = Place::new();
    fs::write(&place.file, "").unwrap();
    let error = refusal(&place.file.join("tartan.db"));
    assert!(matches!(error, OpenError::System { .. }), "{error:?}");
    assert_eq!(error.to_string(), format!("cannot open {} (the setting `store`)", place.file.display()));
}

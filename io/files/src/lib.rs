//! Atomic file replacement. Readers see either the old content or the new content, even after a power loss.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// Atomically writes a file with the permissions `mode`, and creates its directory if needed. The content is first written to a
/// temporary file whose name is `path` plus `.new`.
///
/// # Errors
/// Fails if the directory cannot be created, or the file cannot be written or renamed.
pub fn replace(path: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let new = PathBuf::from(new);
    // Remove any temporary file left by an interrupted call, because it may have different permissions.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    // The umask may have cleared some permission bits.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(text)?;
    file.sync_all()?;
    // Close the file before renaming it, because the kernel cannot execute a file that is open for writing (ETXTBSY).
    drop(file);
    fs::rename(&new, path)?;
    File::open(folder)?.sync_all()
}

/// Atomically writes a file that users or other programs also manage. Follows symbolic links, and keeps the file's owner and
/// permissions. A new file is readable by everyone.
///
/// # Errors
/// Fails if [`replace`] fails, or if `path` is a dangling symbolic link.
pub fn rewrite(path: &Path, text: &[u8]) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(_) => {
            let path = path.canonicalize()?;
            let old = fs::metadata(&path)?;
            replace(&path, text, old.permissions().mode())?;
            // Only root may change a file's owner, so ignore a permission error.
            match chown(&path, Some(old.uid()), Some(old.gid())) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
                outcome => outcome,
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => replace(path, text, 0o644),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn file_is_replaced_atomically() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("made/node.key");
        replace(&path, b"old", 0o600).unwrap();
        let reader = File::open(&path).unwrap();
        fs::write(path.with_file_name("node.key.new"), "half").unwrap();
        replace(&path, b"new", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path().join("made")).unwrap().count(), 1);
    }

    #[test]
    fn rewrite_follows_symlinks_and_keeps_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let [link, file, dangling] = ["link", "file", "dangling"].map(|name| folder.path().join(name));
        rewrite(&file, b"old").unwrap();
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o644);
        fs::set_permissions(&file, Permissions::from_mode(0o660)).unwrap();
        // Without root this may fail, and the file then keeps the user's group.
        chown(&file, None, Some(4)).ok();
        let group = fs::metadata(&file).unwrap().gid();
        symlink("file", &link).unwrap();
        rewrite(&link, b"new").unwrap();
        assert_eq!(fs::metadata(&file).unwrap().gid(), group);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o660);
        symlink("nowhere", &dangling).unwrap();
        assert!(rewrite(&dangling, b"new").is_err());
    }

    #[test]
    fn failed_replace_leaves_the_target_intact() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("full");
        fs::create_dir_all(path.join("inside")).unwrap();
        assert!(replace(&path, b"new", 0o644).is_err());
        assert!(path.join("inside").exists());
    }
}

//! Initramfs archives (Documentation/driver-api/early-userspace/buffer-format.rst).

/// A file or folder of an archive.
pub(crate) struct Entry {
    pub(crate) path: String,
    /// Type and permissions (inode(7)).
    pub(crate) mode: u32,
    pub(crate) data: Vec<u8>,
}

impl Entry {
    pub(crate) fn folder(path: &str) -> Entry {
        Entry { path: path.into(), mode: 0o40_755, data: Vec::new() }
    }

    pub(crate) fn file(path: &str, data: impl Into<Vec<u8>>) -> Entry {
        Entry { path: path.into(), mode: 0o100_644, data: data.into() }
    }

    pub(crate) fn program(path: &str, data: impl Into<Vec<u8>>) -> Entry {
        Entry { mode: 0o100_755, ..Entry::file(path, data) }
    }
}

/// Returns the entries as a cpio archive in the `newc` format.
pub(crate) fn write(entries: &[Entry]) -> Vec<u8> {
    let end = Entry::file("TRAILER!!!", Vec::new());
    let mut archive = Vec::new();
    for (number, entry) in entries.iter().chain([&end]).enumerate() {
        let fields = [
            number + 1,
            entry.mode as usize,
            0,
            0,
            1,
            0,
            entry.data.len(),
            0,
            0,
            0,
            0,
            entry.path.len() + 1,
            0,
        ];
        archive.extend_from_slice(b"070701");
        archive.extend(fields.iter().flat_map(|field| format!("{field:08x}").into_bytes()));
        archive.extend_from_slice(entry.path.as_bytes());
        archive.push(0);
        pad(&mut archive);
        archive.extend_from_slice(&entry.data);
        pad(&mut archive);
    }
    archive
}

fn pad(archive: &mut Vec<u8>) {
    archive.resize(archive.len().next_multiple_of(4), 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_contents_begin_at_multiples_of_four() {
        let archive = write(&[Entry::program("init", "abc")]);
        let text = String::from_utf8(archive).unwrap();
        assert!(text.starts_with("0707010000000100008"));
        assert_eq!(&text[110..124], "init\0\0abc\x000707");
        assert!(text.len().is_multiple_of(4) && text.contains("TRAILER!!!"));
    }
}

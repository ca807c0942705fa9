//! A queue for CNI DEL requests that arrive while no agent is running. They are stored as files next to the agent's socket
//! until the next agent has recorded them.
//!
//! No request is lost in a race: the plugin writes the file and then tries the socket again, while the agent starts listening
//! and then reads the files.

use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use tartan_api::cni::Del;

/// Name of the queue's directory, next to the socket.
const FOLDER: &str = "deleted";

/// The CNI DEL requests that wait for the next agent to start.
#[derive(Debug, Clone)]
pub struct DelQueue(PathBuf);

impl DelQueue {
    /// Returns the queue of the agent with this socket.
    pub fn beside(socket: &Path) -> DelQueue {
        DelQueue(socket.with_file_name(FOLDER))
    }

    /// Returns the queue's directory, which is created when the first request is queued.
    pub fn folder(&self) -> &Path {
        &self.0
    }

    /// Queues a request, replacing an earlier one with the same key. Returns its file, which the caller must remove if an agent
    /// responds after all.
    ///
    /// # Errors
    /// Fails if the socket's directory is missing or not writable. The first agent after a boot creates that directory.
    pub fn push(&self, del: &Del) -> io::Result<PathBuf> {
        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let mut name = DefaultHasher::new();
        del.key.hash(&mut name);
        let file = self.0.join(format!("{:016x}", name.finish()));
        let unfinished = file.with_extension(std::process::id().to_string());
        fs::write(&unfinished, serde_json::to_vec(del)?)?;
        fs::rename(&unfinished, &file)?;
        Ok(file)
    }

    /// Returns all queued requests with their files.
    pub fn list(&self) -> Vec<(PathBuf, Del)> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        files.filter_map(|file| Some((file.clone(), read(&file)?))).collect()
    }
}

fn read(file: &Path) -> Option<Del> {
    // A file with an extension is still being written.
    if file.extension().is_some() {
        return None;
    }
    let read = fs::read(file).and_then(|text| Ok(serde_json::from_slice(&text)?));
    read.inspect_err(|error| tracing::warn!("{} is not a valid DEL request: {error}", file.display())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_pushed_requests_and_skips_invalid_files() {
        let folder = tempfile::tempdir().unwrap();
        let queue = DelQueue::beside(&folder.path().join("tartand.sock"));
        assert!(queue.list().is_empty());
        let del = |id: &str| Del {
            key: serde_json::from_value(serde_json::json!({"container": id, "interface": "eth0"})).unwrap(),
        };
        let first = queue.push(&del("c1")).unwrap();
        queue.push(&del(&"c".repeat(256))).unwrap();
        fs::write(first.with_file_name("1"), "{").unwrap();
        fs::write(first.with_file_name("2.new"), serde_json::to_vec(&del("c2")).unwrap()).unwrap();
        assert_eq!(queue.list().len(), 2);
        fs::remove_file(first).unwrap();
        assert_eq!(queue.list().into_iter().map(|(_, del)| del).collect::<Vec<_>>(), [del(&"c".repeat(256))]);
        // If the socket's directory is missing, no agent has ever run, and queuing fails.
        assert!(DelQueue::beside(&folder.path().join("away/tartand.sock")).push(&del("c1")).is_err());
    }
}

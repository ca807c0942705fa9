//! Stores the options of Docker's networks on disk. dockerd passes a network's options only when it creates the
//! network, and its API does not answer while it starts the containers that have a restart policy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The file in the state directory.
const FILE: &str = "docker-networks.json";

/// The options of one Docker network. The default describes a network that an earlier release created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct NetworkRecord {
    /// True if the network was created with `--internal`.
    pub(super) internal: bool,
    /// True if Docker may choose the network as a container's gateway. Otherwise only the container's first Tartan
    /// network offers a gateway.
    pub(super) always_offers_gateway: bool,
}

/// The records by network ID.
pub(super) struct NetworkRecords {
    path: PathBuf,
    records: Mutex<BTreeMap<String, NetworkRecord>>,
}

impl NetworkRecords {
    /// Reads the records. If they are lost, the watcher restores those of internal networks from Docker.
    pub(super) fn read(state_dir: &Path) -> NetworkRecords {
        let path = state_dir.join(FILE);
        let records = match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(records) => records,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    warn!(
                        "cannot read {}: {error}; the network options are read from Docker instead",
                        path.display()
                    );
                }
                BTreeMap::new()
            }
        };
        NetworkRecords { path, records: Mutex::new(records) }
    }

    pub(super) fn get(&self, network: &str) -> NetworkRecord {
        self.records.lock().get(network).copied().unwrap_or_default()
    }

    /// Stores or removes a record. It is in effect even if the file cannot be written.
    pub(super) fn set(&self, network: &str, record: Option<NetworkRecord>) -> io::Result<()> {
        let mut records = self.records.lock();
        let old = match record {
            Some(record) => records.insert(network.to_owned(), record),
            None => records.remove(network),
        };
        if old == record {
            return Ok(());
        }
        let written = tartan_files::replace(&self.path, &serde_json::to_vec_pretty(&*records)?, 0o600);
        written.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {}: {error}", self.path.display()))
        })
    }
}

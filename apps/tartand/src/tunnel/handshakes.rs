//! Prepares this node's inputs to handshakes: the password keys, the cluster ID and the ciphers. Deriving keys takes 40
//! ms of CPU and the cluster may be unreachable, so both run in background threads.

use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::Duration;

use tartan_handshake::{Ciphers, ClusterId, PasswordFile, PasswordKeys};
use tartan_kernel::{Kernel, Marks, trim_heap};
use tartan_model::{Cipher, Family};
use tracing::{debug, warn};

use crate::cluster::ClusterBackend;
use crate::credentials::password_keys;
use crate::node::random;

/// Interval between requests for the cluster ID while the cluster is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The password keys with which this node authenticates in a cluster, and its IPsec capability.
#[derive(Debug, Clone)]
pub(super) struct Credentials {
    pub(super) cluster: ClusterId,
    /// `None` if the node has no password.
    pub(super) passwords: Option<PasswordKeys>,
    /// True if the kernel can encrypt VXLAN with IPsec (ESP).
    pub(super) has_esp: bool,
}

/// Derives keys from the passwords in a new thread, and passes the result to `take`.
pub(super) fn derive(
    file: Option<PasswordFile>,
    cluster: String,
    take: impl FnOnce(Result<Credentials, String>) + Send + 'static,
) {
    in_thread("tunnel-keys", move || {
        let derived = file.map(|file| password_keys(&file, &cluster)).transpose();
        trim_heap();
        let ready = derived.and_then(|passwords| {
            Ok(Credentials { cluster: cluster.parse()?, passwords, has_esp: has_esp() })
        });
        take(ready.map_err(|error| format!("cluster {cluster}: {error:#}")));
    });
}

/// Requests the cluster ID in a new thread until that succeeds, and passes it to `take`. A cluster without an ID is
/// assigned `known`, or else a random ID.
pub(super) fn request_cluster_id(
    cluster: Arc<dyn ClusterBackend>,
    known: Option<String>,
    take: impl FnOnce(String) + Send + 'static,
) {
    in_thread("tunnel-cluster", move || {
        let known = known.unwrap_or_else(new_id);
        loop {
            match cluster.cluster_id(&known) {
                Ok(id) => return take(id),
                Err(failure) => debug!("the cluster's id is not known yet: {failure}"),
            }
            sleep(RETRY_INTERVAL);
        }
    });
}

/// Returns the ciphers that this node accepts for the userspace tunnel.
pub(super) fn ciphers(only: Option<Cipher>) -> Ciphers {
    only.map_or_else(|| Ciphers::automatic(has_aes_instructions()), Ciphers::only)
}

fn in_thread(name: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name(name.into()).spawn(work) {
        warn!("cannot start a thread, so nothing is encrypted: {error}; restart the agent");
    }
}

fn new_id() -> String {
    let mut bytes = [0; 16];
    if let Err(error) = random(&mut bytes) {
        warn!("{error:#}");
    }
    format!("{:032x}", u128::from_be_bytes(bytes))
}

/// Returns true if the kernel supports IPsec encryption. The check loads the required kernel modules.
fn has_esp() -> bool {
    let mut kernel = match Kernel::open(Marks::Node) {
        Ok(kernel) => kernel,
        Err(error) => {
            debug!("cannot check the kernel's IPsec support: {error}");
            return false;
        }
    };
    // One address family is enough, because some kernels have no IPv6.
    Family::ALL.into_iter().any(|family| match kernel.check_esp(family) {
        Ok(()) => true,
        Err(error) => {
            debug!("{family}: {error}");
            false
        }
    })
}

#[cfg(target_arch = "x86_64")]
fn has_aes_instructions() -> bool {
    std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq")
}

#[cfg(target_arch = "aarch64")]
fn has_aes_instructions() -> bool {
    std::arch::is_aarch64_feature_detected!("aes") && std::arch::is_aarch64_feature_detected!("pmull")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn has_aes_instructions() -> bool {
    false
}

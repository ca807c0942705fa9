//! Parses the key `store`, and the keys that belong to individual stores.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use tartan_store::StoreError;
use tartan_store_etcd::{EtcdFiles, EtcdUrl};

/// The store's URL: `sqlite:///PATH`, `etcd://HOST:PORT,…`, `kubernetes` or `gossip`.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum StoreUrl {
    /// A local SQLite database file.
    Sqlite(PathBuf),
    /// An etcd cluster.
    Etcd(EtcdUrl),
    /// The Kubernetes API server, with the path of a kubeconfig, or `None` for the pod's in-cluster configuration.
    Kubernetes(Option<PathBuf>),
    /// No external store: the nodes share the state by gossip.
    Gossip,
}

/// The certificates and credentials for connecting to etcd.
#[derive(Debug, Clone, Default, Args)]
pub struct EtcdKeys {
    /// The PEM file with the CAs that signed etcd's certificates; setting it turns on TLS [default: none]
    #[arg(long, env = "TARTAN_ETCD_CA", value_name = "FILE")]
    pub etcd_ca: Option<PathBuf>,
    /// The PEM file with this node's client certificate for etcd [default: none]
    #[arg(long, env = "TARTAN_ETCD_CERT", value_name = "FILE")]
    pub etcd_cert: Option<PathBuf>,
    /// The PEM file with the key of the client certificate [default: none]
    #[arg(long, env = "TARTAN_ETCD_KEY", value_name = "FILE")]
    pub etcd_key: Option<PathBuf>,
    /// The etcd user name [default: none]
    #[arg(long, env = "TARTAN_ETCD_USER", value_name = "NAME")]
    pub etcd_user: Option<String>,
    /// The file with the etcd user's password [default: none]
    #[arg(long, env = "TARTAN_ETCD_PASSWORD_FILE", value_name = "FILE")]
    pub etcd_password_file: Option<PathBuf>,
}

impl StoreUrl {
    /// Returns true if the agent should start despite this store error, and keep retrying. An etcd server may come
    /// back, and pods must be deletable in the meantime. A file that cannot be opened will not fix itself.
    pub fn is_transient(&self, error: &anyhow::Error) -> bool {
        let mut causes = error.chain();
        matches!(self, StoreUrl::Etcd(_))
            && causes.any(|cause| {
                let cause = cause.downcast_ref::<StoreError>();
                matches!(cause, Some(StoreError::Unavailable { .. } | StoreError::Refused { .. }))
            })
    }

    /// Returns a store's URL without the addresses of etcd's servers, which can change while the cluster stays the same.
    pub(crate) fn without_servers(url: &str) -> String {
        match url.strip_prefix("etcd://") {
            Some(rest) => format!("etcd:///{}", rest.split_once('/').unwrap_or_default().1),
            None => url.into(),
        }
    }

    /// Adds the kubeconfig to the store `kubernetes`. Fails if a kubeconfig is given for any other store.
    pub fn with_kubeconfig(self, kubeconfig: Option<PathBuf>) -> Result<StoreUrl, String> {
        match (self, kubeconfig) {
            (StoreUrl::Kubernetes(_), Some(file)) => Ok(StoreUrl::Kubernetes(Some(file))),
            (store, None) => Ok(store),
            (store, Some(_)) => Err(format!(
                "store = \"{store}\" does not use the key kubeconfig; remove it, or set store to \"kubernetes\""
            )),
        }
    }
}

impl EtcdKeys {
    /// Fills the unset keys from `other`.
    pub fn or(self, other: EtcdKeys) -> EtcdKeys {
        EtcdKeys {
            etcd_ca: self.etcd_ca.or(other.etcd_ca),
            etcd_cert: self.etcd_cert.or(other.etcd_cert),
            etcd_key: self.etcd_key.or(other.etcd_key),
            etcd_user: self.etcd_user.or(other.etcd_user),
            etcd_password_file: self.etcd_password_file.or(other.etcd_password_file),
        }
    }

    /// Fails if an etcd key is set for a store other than etcd.
    pub fn check(&self, store: &StoreUrl) -> Result<(), String> {
        let any = self.etcd_ca.is_some()
            || self.etcd_cert.is_some()
            || self.etcd_key.is_some()
            || self.etcd_user.is_some()
            || self.etcd_password_file.is_some();
        match store {
            StoreUrl::Sqlite(_) | StoreUrl::Kubernetes(_) | StoreUrl::Gossip if any => Err(format!(
                "store = \"{store}\" does not use the keys etcd_…; remove them, or set store to an etcd URL"
            )),
            _ => Ok(()),
        }
    }

    /// Converts the keys to the type that the etcd driver takes.
    pub fn files(&self) -> EtcdFiles {
        EtcdFiles {
            ca: self.etcd_ca.clone(),
            cert: self.etcd_cert.clone(),
            key: self.etcd_key.clone(),
            user: self.etcd_user.clone(),
            password: self.etcd_password_file.clone(),
        }
    }
}

impl FromStr for StoreUrl {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with("etcd:") {
            return text
                .parse()
                .map(StoreUrl::Etcd)
                .map_err(|error: tartan_store_etcd::ConfigError| error.to_string());
        }
        if text == "kubernetes" {
            return Ok(StoreUrl::Kubernetes(None));
        }
        if text == "gossip" {
            return Ok(StoreUrl::Gossip);
        }
        match text.strip_prefix("sqlite://") {
            Some(path) if path.starts_with('/') && path.len() > 1 => Ok(StoreUrl::Sqlite(path.into())),
            _ => Err(format!(
                "{text:?} is not a supported store; expected sqlite:///PATH, etcd://HOST:PORT, kubernetes or gossip"
            )),
        }
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StoreUrl::Sqlite(path) => write!(f, "sqlite://{}", path.display()),
            StoreUrl::Etcd(url) => url.fmt(f),
            StoreUrl::Kubernetes(_) => f.write_str("kubernetes"),
            StoreUrl::Gossip => f.write_str("gossip"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kubernetes_store_accepts_a_kubeconfig() {
        let store = |text: &str| text.parse::<StoreUrl>().unwrap();
        let file = || Some(PathBuf::from("/etc/tartan/kubeconfig"));
        let in_cluster = store("kubernetes").with_kubeconfig(None);
        assert!(matches!(in_cluster, Ok(StoreUrl::Kubernetes(None))));
        let by_file = store("kubernetes").with_kubeconfig(file());
        assert!(matches!(by_file, Ok(StoreUrl::Kubernetes(Some(path))) if Some(&path) == file().as_ref()));
        assert!(store("sqlite:///s.db").with_kubeconfig(file()).unwrap_err().contains("remove it"));
        let keys = EtcdKeys { etcd_user: Some("tartan".into()), ..EtcdKeys::default() };
        assert!(keys.check(&store("kubernetes")).is_err());
    }
}

//! Loads the API server's address and the credentials for it.

use std::io;
use std::path::PathBuf;

use kube::Config;
use kube::config::{InClusterError, Kubeconfig, KubeconfigError};
use thiserror::Error;

/// The source of the API server's address and the credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KubeConfig {
    /// Use the pod's environment variables and its service account files.
    InCluster {
        /// Files with additional addresses of the server, one `HOST:PORT` per line. They are reread for each connection.
        address_files: Vec<PathBuf>,
    },
    /// Use this kubeconfig file.
    File(PathBuf),
}

/// An error in the client's configuration, found without contacting the API server.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The process is not running in a pod with a service account.
    #[error("not running in a pod with a service account; specify a kubeconfig: kubeconfig = \"FILE\"")]
    InCluster(#[source] Box<InClusterError>),
    /// The kubeconfig cannot be read.
    #[error("kubeconfig {}", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: Box<KubeconfigError>,
    },
    /// The kubeconfig uses an unsupported feature.
    #[error("kubeconfig {}: {what}", path.display())]
    UnsupportedFeature {
        path: PathBuf,
        /// The unsupported feature, and what to use instead.
        what: &'static str,
    },
    /// The certificates or credentials are invalid.
    #[error("the certificates or credentials for the API server cannot be used")]
    Credentials(#[source] Box<kube::Error>),
    /// The token file cannot be read.
    #[error("cannot read the token for the API server from {}", path.display())]
    Token {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The kubeconfig's `tls-server-name` is not a valid server name.
    #[error("tls-server-name {0:?} is not a valid server name")]
    ServerName(String),
    /// The client's thread cannot be started.
    #[error("cannot start a thread for the Kubernetes API; check memory and process limits")]
    Thread(#[source] io::Error),
}

impl KubeConfig {
    /// Loads the configuration from the pod's environment or from the kubeconfig.
    pub(crate) fn load(&self) -> Result<Config, ConfigError> {
        let KubeConfig::File(path) = self else {
            return Config::incluster().map_err(|error| ConfigError::InCluster(Box::new(error)));
        };
        let wrong = |source| ConfigError::File { path: path.clone(), source: Box::new(source) };
        let file = Kubeconfig::read_from(path).map_err(wrong)?;
        let mut clusters = file.clusters.iter().filter_map(|named| named.cluster.as_ref());
        let has_proxy = clusters.any(|cluster| cluster.proxy_url.is_some());
        let mut config = Config::try_from(file).map_err(wrong)?;
        if config.cluster_url.scheme_str() == Some("http") {
            // Plain HTTP needs no CA. Use an empty list, because loading the system's CAs fails if there are none.
            config.root_cert.get_or_insert_default();
        }
        let unserved = |what| Err(ConfigError::UnsupportedFeature { path: path.clone(), what });
        if config.auth_info.exec.is_some() || config.auth_info.auth_provider.is_some() {
            return unserved("credential plugins are not supported; use a token or a certificate");
        }
        if has_proxy {
            return unserved("proxies are not supported; remove proxy-url");
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn load(cluster: &str, user: &str) -> Result<Config, ConfigError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config");
        let text = format!(
            "{{apiVersion: v1, kind: Config, current-context: c, contexts: [{{name: c, context: {{cluster: c, user: u}}}}], \
             clusters: [{{name: c, cluster: {{server: 'https://192.0.2.1:6443'{cluster}}}}}], users: [{{name: u, user: {{{user}}}}}]}}"
        );
        fs::write(&path, text).unwrap();
        KubeConfig::File(path).load()
    }

    #[test]
    fn kubeconfig_accepts_a_token_and_rejects_plugins_and_proxies() {
        let config = load("", "token: t").unwrap();
        assert_eq!(config.cluster_url.host(), Some("192.0.2.1"));
        let exec =
            "exec: {apiVersion: client.authentication.k8s.io/v1, command: aws, interactiveMode: Never}";
        assert!(matches!(load("", exec), Err(ConfigError::UnsupportedFeature { .. })));
        assert!(matches!(
            load(", proxy-url: 'http://192.0.2.2'", "token: t"),
            Err(ConfigError::UnsupportedFeature { .. })
        ));
        let none = KubeConfig::File("/nonexistent/kubeconfig".into());
        assert!(matches!(none.load(), Err(ConfigError::File { .. })));
    }
}

//! Where the API server is, and as whom it is asked.

use std::io;
use std::path::PathBuf;

use kube::Config;
use kube::config::{InClusterError, Kubeconfig, KubeconfigError};
use thiserror::Error;

/// Where the API server is, and as whom it is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KubeConfig {
    /// As the environment of a pod and the files of its service account say.
    InCluster {
        /// Files with further addresses of the server, one `HOST:PORT` per line. They are read for each connection.
        address_files: Vec<PathBuf>,
    },
    /// As a kubeconfig says.
    File(PathBuf),
}

/// Why the API server cannot be asked with this configuration, whatever it would answer.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// This is no pod with a service account.
    #[error("not running in a pod with a service account; specify a kubeconfig: kubeconfig = \"FILE\"")]
    InCluster(#[source] Box<InClusterError>),
    /// The kubeconfig cannot be read.
    #[error("kubeconfig {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: Box<KubeconfigError>,
    },
    /// The kubeconfig wants something that is not served.
    #[error("kubeconfig {}: {what}", path.display())]
    Unserved {
        /// The file.
        path: PathBuf,
        /// What, and what to do instead.
        what: &'static str,
    },
    /// The certificates or credentials are wrong.
    #[error("the certificates or credentials for the API server cannot be used")]
    Credentials(#[source] Box<kube::Error>),
    /// The file with the token cannot be read.
    #[error("cannot read the token for the API server from {}", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The name that the server's certificate should have is none.
    #[error("tls-server-name {0:?} is not a valid server name")]
    ServerName(String),
    /// There is no thread for it.
    #[error("cannot start a thread for the Kubernetes API; check memory and process limits")]
    Thread(#[source] io::Error),
}

impl KubeConfig {
    /// Reads the files.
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
            // No authority has to be known, and the system may have none.
            config.root_cert.get_or_insert_default();
        }
        let unserved = |what| Err(ConfigError::Unserved { path: path.clone(), what });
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
    fn a_kubeconfig_with_a_token_is_taken_and_one_with_a_program_is_not() {
        let config = load("", "token: t").unwrap();
        assert_eq!(config.cluster_url.host(), Some("192.0.2.1"));
        let exec =
            "exec: {apiVersion: client.authentication.k8s.io/v1, command: aws, interactiveMode: Never}";
        assert!(matches!(load("", exec), Err(ConfigError::Unserved { .. })));
        assert!(matches!(
            load(", proxy-url: 'http://192.0.2.2'", "token: t"),
            Err(ConfigError::Unserved { .. })
        ));
        let none = KubeConfig::File("/nonexistent/kubeconfig".into());
        assert!(matches!(none.load(), Err(ConfigError::File { .. })));
    }
}

//! The settings for containers outside Kubernetes.

use std::path::{Path, PathBuf};

use clap::Args;

use super::StoreUrl;

/// The default run directory. An agent with another one is in a test cluster, and by default ignores the host's Docker.
pub(super) const RUN_DIR: &str = "/run/tartan";
/// The default sockets of Docker and podman on Debian.
const DOCKER: &str = "/run/docker.sock";
const PODMAN: &str = "/run/podman/podman.sock";

/// The resolved settings for containers outside Kubernetes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerConfig {
    /// Docker's socket, or `None` if the agent must not query Docker.
    pub docker: Option<PathBuf>,
    /// podman's socket, or `None` if the agent must not query podman.
    pub podman: Option<PathBuf>,
    /// True if the agent answers DNS queries for container names.
    pub names: bool,
}

/// The keys as they are written.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct ContainerKeys {
    /// Docker's socket, from which the agent reads the names, labels and state of containers. An empty value disables this
    /// [default: `/run/docker.sock`; none with another `run_dir` or the store `kubernetes`]
    #[arg(long, env = "TARTAN_DOCKER_SOCKET", value_name = "FILE")]
    pub(super) docker_socket: Option<String>,
    /// podman's socket, from which the agent reads container labels. If the value is empty or the socket does not exist,
    /// labels come only from the options of `--network` [default: `/run/podman/podman.sock`; none with another `run_dir` or
    /// the store `kubernetes`]
    #[arg(long, env = "TARTAN_PODMAN_SOCKET", value_name = "FILE")]
    pub(super) podman_socket: Option<String>,
    /// Whether the agent answers DNS queries for container names (`NAME.tartan`) on port 53 of 169.254.1.53 [default:
    /// `true`; `false` with another `run_dir` or the store `kubernetes`]
    #[arg(long, env = "TARTAN_NAMES", value_name = "BOOL", action = clap::ArgAction::Set)]
    pub(super) names: Option<bool>,
}

impl ContainerKeys {
    /// Fills the unset keys from `other`.
    pub(super) fn or(self, other: ContainerKeys) -> ContainerKeys {
        ContainerKeys {
            docker_socket: self.docker_socket.or(other.docker_socket),
            podman_socket: self.podman_socket.or(other.podman_socket),
            names: self.names.or(other.names),
        }
    }

    /// Applies the defaults, which depend on the run directory and the store. Fails if a key is enabled in Kubernetes.
    pub(super) fn resolve(self, run_dir: &Path, store: &StoreUrl) -> Result<ContainerConfig, String> {
        let is_in_kubernetes = matches!(store, StoreUrl::Kubernetes(_));
        let is_usual = run_dir == Path::new(RUN_DIR) && !is_in_kubernetes;
        let socket = |given: Option<String>, usual: &str| {
            let path = given.unwrap_or_else(|| if is_usual { usual.into() } else { String::new() });
            (!path.is_empty()).then(|| PathBuf::from(path))
        };
        let config = ContainerConfig {
            docker: socket(self.docker_socket, DOCKER),
            podman: socket(self.podman_socket, PODMAN),
            names: self.names.unwrap_or(is_usual),
        };
        if is_in_kubernetes && config != ContainerConfig::default() {
            return Err("docker_socket, podman_socket and names are for containers without Kubernetes; \
                remove them, or choose another store"
                .into());
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(keys: ContainerKeys, run_dir: &str, store: &str) -> Result<ContainerConfig, String> {
        keys.resolve(Path::new(run_dir), &store.parse().unwrap())
    }

    #[test]
    fn only_the_default_agent_uses_the_machines_engines() {
        let store = "sqlite:///s.db";
        let usual = resolve(ContainerKeys::default(), RUN_DIR, store).unwrap();
        assert_eq!((usual.docker, usual.podman), (Some(DOCKER.into()), Some(PODMAN.into())));
        assert!(usual.names);
        let nothing = ContainerConfig::default();
        assert_eq!(resolve(ContainerKeys::default(), "/run/tartan-lab/n1", store).unwrap(), nothing);
        assert_eq!(resolve(ContainerKeys::default(), RUN_DIR, "kubernetes").unwrap(), nothing);
    }

    #[test]
    fn an_engines_socket_can_be_set_or_disabled() {
        let keys = || ContainerKeys { docker_socket: Some("/d.sock".into()), ..ContainerKeys::default() };
        let named = resolve(keys(), "/run/tartan-lab/n1", "sqlite:///s.db").unwrap();
        assert_eq!(named, ContainerConfig { docker: Some("/d.sock".into()), ..ContainerConfig::default() });
        let none = ContainerKeys { docker_socket: Some(String::new()), ..ContainerKeys::default() };
        assert_eq!(resolve(none.or(keys()), RUN_DIR, "sqlite:///s.db").unwrap().docker, None);
        let names = ContainerKeys { names: Some(true), ..ContainerKeys::default() };
        assert!(resolve(names, RUN_DIR, "kubernetes").is_err());
    }
}

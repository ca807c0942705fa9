//! Starts the configured backend.

use std::sync::Arc;

use anyhow::Context;

use crate::cluster::gossip::GossipCluster;
use crate::cluster::kv::{KvCluster, Stores};
use crate::cluster::{ClusterBackend, EventSink, SavedCopy, servers};
use crate::config::{Config, StoreUrl};
use crate::metrics::Metrics;
use crate::node::Identity;

/// Starts the configured backend and joins the cluster.
///
/// # Errors
/// Fails if the configuration is invalid, or if another running node has this node's name or ID.
pub fn start(
    identity: &Identity,
    config: &Config,
    metrics: &Arc<Metrics>,
    copy: SavedCopy,
    events: EventSink,
) -> anyhow::Result<Arc<dyn ClusterBackend>> {
    let has_credentials = config.etcd.etcd_cert.is_some() || config.etcd.etcd_user.is_some();
    if matches!(config.store, StoreUrl::Etcd(_)) && !has_credentials {
        events.put(super::ClusterEvent::Update(tartan_decide::Update::StoreIsOpen));
    }
    let (events, observed) = servers::observe(events);
    let backend = join(identity, config, metrics, copy, events)?;
    servers::follow(backend.servers(), observed).context("cannot start a thread")?;
    Ok(backend)
}

/// Checks the certificates and the password that the backend needs to start.
pub(crate) fn check_files(config: &Config) -> anyhow::Result<()> {
    if let StoreUrl::Etcd(url) = &config.store {
        tartan_store_etcd::Etcd::open(url.clone(), &config.etcd.files())?;
    }
    #[cfg(feature = "kubernetes")]
    if let StoreUrl::Kubernetes(Some(file)) = &config.store {
        tartan_store_kube::KubeClient::open(&tartan_store_kube::KubeConfig::File(file.clone()))?;
    }
    Ok(())
}

/// Reads this process's configuration again, and checks it as `--validate` does.
pub(crate) fn check_next_start() -> anyhow::Result<()> {
    check_files(&Config::load(tartan_api::VERSION).map_err(|error| anyhow::anyhow!("{error}"))?)
}

fn join(
    identity: &Identity,
    config: &Config,
    metrics: &Arc<Metrics>,
    copy: SavedCopy,
    events: EventSink,
) -> anyhow::Result<Arc<dyn ClusterBackend>> {
    let stores = match &config.store {
        StoreUrl::Sqlite(path) => Stores::sqlite(path, metrics)?,
        StoreUrl::Etcd(url) => Stores::etcd(url, &config.etcd, metrics)?,
        #[cfg(feature = "kubernetes")]
        StoreUrl::Kubernetes(file) => {
            use tartan_store_kube::KubeConfig;
            let address_files =
                tartan_api::api_servers::files(&config.state_dir, |name| std::env::var(name).ok());
            let kubeconfig = file.clone().map_or(KubeConfig::InCluster { address_files }, KubeConfig::File);
            return Ok(super::kube::KubeCluster::start(
                identity,
                &kubeconfig,
                config.labels.clone(),
                copy,
                events,
            )?);
        }
        #[cfg(not(feature = "kubernetes"))]
        StoreUrl::Kubernetes(_) => {
            anyhow::bail!(
                "this tartand was built without Kubernetes support; use the tartand from the package or the image"
            )
        }
        StoreUrl::Gossip => return Ok(GossipCluster::start(identity, config, events)?),
    };
    let is_waited_for = |error: &anyhow::Error| config.store.is_transient(error);
    Ok(KvCluster::start(identity, stores, config.take_over, is_waited_for, copy, events)?)
}

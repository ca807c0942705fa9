//! The settings that determine a run's cluster, and with it the results.

use std::fmt;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use tartan_netlab::error::Usage;

use super::suites::Suites;
use crate::cluster;
use crate::kubeadm::{Families, Options, ProxyMode};

#[derive(Args)]
pub(super) struct Settings {
    /// Tartan's preset; weave is encrypted
    #[arg(long, default_value = "canal", value_parser = ["flannel", "calico", "canal", "weave"])]
    pub(super) preset: String,
    /// The address families of nodes, pods and Services
    #[arg(long, value_enum, default_value_t = Families::Dual)]
    pub(super) family: Families,
    /// The mode of kube-proxy; with none, Tartan implements Services
    #[arg(long, value_enum, default_value_t = ProxyMode::None)]
    pub(super) proxy: ProxyMode,
    /// The number of workers, which are spread over three zones
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(3..=24))]
    pub(super) workers: u32,
    /// A setting for `tartan manifest`; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(super) set: Vec<String>,
}

impl Settings {
    pub(super) fn options(&self) -> Options {
        Options { family: self.family, proxy: self.proxy }
    }

    pub(super) fn requires_encryption(&self) -> bool {
        match self.set.iter().rev().find_map(|setting| setting.split_once("encryption=")) {
            Some((_, mode)) => mode == "required",
            None => self.preset == "weave",
        }
    }

    /// Returns the manifest that installs Tartan.
    pub(super) fn manifest(&self) -> Result<String> {
        let mut flags = vec!["--preset", &self.preset];
        if self.proxy == ProxyMode::None {
            flags.extend(["--set=network.services=true", "--set=loadBalancers=true"]);
        }
        for setting in &self.set {
            flags.extend(["--set", setting]);
        }
        cluster::manifest(&flags).map_err(|error| Usage(format!("{error:#}")).into())
    }

    /// Returns a name that changes with the settings, the suites and Tartan's build, so that their results never mix.
    pub(super) fn run_id(&self, suites: &Suites) -> Result<String> {
        let mut hasher = DefaultHasher::new();
        (self.to_string(), suites.description()).hash(&mut hasher);
        for path in [cluster::image_archive()?, suites.program("suites.test"), suites.program("agnhost")] {
            fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?.hash(&mut hasher);
        }
        Ok(format!("{}-{:08x}", self.preset, hasher.finish() >> 32))
    }
}

/// Formats the settings as flags.
impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = format!("--family {:?} --proxy {:?}", self.family, self.proxy).to_lowercase();
        write!(f, "--preset {} {cluster} --workers {}", self.preset, self.workers)?;
        self.set.iter().try_for_each(|setting| write!(f, " --set {setting}"))
    }
}

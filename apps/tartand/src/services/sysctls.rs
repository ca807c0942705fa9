//! Sets the sysctls that Services need, for as long as they need them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use nix::unistd::{SysconfVar, sysconf};
use tartan_dataplane::services::Options;
use tartan_dataplane::{Sysctl, SysctlKey};
use tartan_kernel::Kernel;
use tartan_model::{Family, IfName};

/// How long conntrack keeps a half-closed connection, as with kube-proxy. The kernel's default is one minute.
const CLOSE_WAIT_SECONDS: u32 = 3600;
/// How long conntrack keeps an idle connection by the kernel's default, and with kube-proxy.
const DEFAULT_ESTABLISHED_SECONDS: u32 = 432_000;
const ESTABLISHED_SECONDS: u32 = 86_400;
/// kube-proxy's size of the conntrack table.
const CONNECTIONS_PER_CORE: u32 = 32_768;
const MIN_CONNECTIONS: u32 = 131_072;

/// The size for this host. It counts all cores, regardless of the agent's CPU limit.
static CONNECTIONS: LazyLock<u32> = LazyLock::new(|| {
    let cores = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten().and_then(|it| u32::try_from(it).ok());
    CONNECTIONS_PER_CORE.saturating_mul(cores.unwrap_or(1)).max(MIN_CONNECTIONS)
});

pub(super) struct Sysctls {
    /// True if conntrack also gets kube-proxy's size and timeout.
    replaces_kube_proxy: bool,
    /// The sysctls that may differ from their original values. `None` until those of a previous agent are known.
    changed: Option<BTreeSet<SysctlKey>>,
    written: Vec<Sysctl>,
    failures: BTreeMap<SysctlKey, String>,
}

impl Sysctls {
    pub(super) fn new(replaces_kube_proxy: bool) -> Sysctls {
        Sysctls { replaces_kube_proxy, changed: None, written: Vec::new(), failures: BTreeMap::new() }
    }

    pub(super) fn check_soon(&mut self) {
        self.written.clear();
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        self.failures
            .iter()
            .map(|(key, error)| format!("cannot set the sysctl {}, which Services need: {error}", key.path()))
    }

    /// Restores the sysctls that the table does not need. This precedes its change, because it guards `route_localnet`.
    pub(super) fn release(&mut self, kernel: &mut Kernel, table: Option<&Options>, has_gateways: bool) {
        let changed = self.changed.get_or_insert_with(|| {
            let mut keys = BTreeSet::from([
                SysctlKey::TcpTimeoutCloseWait,
                SysctlKey::TcpTimeoutEstablished,
                SysctlKey::RouteAllLocalnet,
                SysctlKey::ProxyNdp,
            ]);
            // The fast path restores liberal tracking if an earlier release has set both of these.
            if !kernel.has_changed_sysctl(&SysctlKey::TcpIgnoreInvalidRst) {
                keys.insert(SysctlKey::TcpBeLiberal);
            }
            keys.retain(|key| kernel.has_changed_sysctl(key));
            keys
        });
        let is_unneeded = |key: &SysctlKey| {
            if has_gateways
                && matches!(
                    key,
                    SysctlKey::ProxyNdp | SysctlKey::Ipv4ProxyDelay(_) | SysctlKey::Ipv6ProxyDelay(_)
                )
            {
                return false;
            }
            table.is_none_or(|table| *key == SysctlKey::RouteAllLocalnet && !table.has_loopback)
        };
        for key in changed.extract_if(.., is_unneeded) {
            // kube-proxy may have taken over. It sets the timeouts only when it starts.
            let is_timeout = matches!(key, SysctlKey::TcpTimeoutEstablished | SysctlKey::TcpTimeoutCloseWait);
            if !is_timeout || !self.replaces_kube_proxy {
                kernel.release_sysctl(&key);
            }
        }
    }

    /// `links` has the links and families in which this node may answer for LoadBalancer or egress addresses.
    pub(super) fn set(
        &mut self,
        kernel: &mut Kernel,
        table: Option<&Options>,
        links: &BTreeSet<(IfName, Family)>,
    ) {
        let mut wanted = Vec::new();
        if let Some(table) = table {
            // An untranslated segment would make its receiver reset the connection.
            wanted
                .extend([(SysctlKey::TcpBeLiberal, 1), (SysctlKey::TcpTimeoutCloseWait, CLOSE_WAIT_SECONDS)]);
            if self.replaces_kube_proxy {
                wanted.push((SysctlKey::TcpTimeoutEstablished, ESTABLISHED_SECONDS));
                wanted.push((SysctlKey::ConntrackMax, *CONNECTIONS));
            }
            if table.has_loopback {
                wanted.push((SysctlKey::RouteAllLocalnet, 1));
            }
        }
        for (link, family) in links {
            match family {
                Family::Ipv4 => wanted.push((SysctlKey::Ipv4ProxyDelay(link.clone()), 0)),
                Family::Ipv6 => {
                    wanted.extend([(SysctlKey::Ipv6ProxyDelay(link.clone()), 0), (SysctlKey::ProxyNdp, 1)])
                }
            }
        }
        let wanted: Vec<Sysctl> = wanted.into_iter().map(|(key, value)| Sysctl { key, value }).collect();
        if wanted == self.written {
            return;
        }
        self.failures.clear();
        for sysctl in &wanted {
            if kernel.sysctl_value(&sysctl.key).is_some_and(|found| is_acceptable(sysctl, found)) {
                continue;
            }
            if let Err(error) = kernel.set_sysctl(sysctl) {
                // Only the host's own network namespace can change the size, which a node in a container lacks.
                let is_hosts = sysctl.key == SysctlKey::ConntrackMax && error.errno == nix::libc::EACCES;
                if !is_hosts {
                    self.failures.insert(sysctl.key.clone(), error.to_string());
                }
            }
            self.changed.get_or_insert_default().insert(sysctl.key.clone());
        }
        self.written = wanted;
    }
}

/// Returns true if the host's value is better than the wanted one, or is an administrator's choice.
fn is_acceptable(wanted: &Sysctl, found: u32) -> bool {
    match wanted.key {
        SysctlKey::TcpTimeoutCloseWait => found > wanted.value,
        SysctlKey::TcpTimeoutEstablished => found != DEFAULT_ESTABLISHED_SECONDS,
        // The size 0 means no limit.
        SysctlKey::ConntrackMax => found == 0 || found >= wanted.value,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_conntrack_table_is_only_ever_enlarged() {
        let wanted = Sysctl { key: SysctlKey::ConntrackMax, value: *CONNECTIONS };
        assert_eq!(
            [0, 65_536, 131_071, u32::MAX].map(|found| is_acceptable(&wanted, found)),
            [true, false, false, true]
        );
    }
}

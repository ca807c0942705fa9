//! Sets the sysctls that Services need, for as long as they need them.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::services::Options;
use tartan_dataplane::{Sysctl, SysctlKey};
use tartan_kernel::Kernel;
use tartan_model::{Family, IfName};

/// How long conntrack keeps a half-closed connection, as with kube-proxy. The kernel's default is one minute.
const CLOSE_WAIT_SECONDS: u32 = 3600;

#[derive(Default)]
pub(super) struct Sysctls {
    /// The sysctls that may differ from their original values. `None` until those of a previous agent are known.
    changed: Option<BTreeSet<SysctlKey>>,
    written: Vec<Sysctl>,
    failures: BTreeMap<SysctlKey, String>,
}

impl Sysctls {
    pub(super) fn check_soon(&mut self) {
        self.written.clear();
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        self.failures
            .iter()
            .map(|(key, error)| format!("cannot set the sysctl {}, which Services need: {error}", key.path()))
    }

    /// Restores the sysctls that the table does not need. This precedes its change, because it guards `route_localnet`.
    pub(super) fn release(&mut self, kernel: &mut Kernel, table: Option<&Options>) {
        let changed = self.changed.get_or_insert_with(|| {
            let mut keys = BTreeSet::from([
                SysctlKey::TcpTimeoutCloseWait,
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
            table.is_none_or(|table| *key == SysctlKey::RouteAllLocalnet && !table.has_loopback)
        };
        for key in changed.extract_if(.., is_unneeded) {
            kernel.release_sysctl(&key);
        }
    }

    /// `links` has the links and families in which this node may answer for LoadBalancer addresses.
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
            if table.has_loopback {
                wanted.push((SysctlKey::RouteAllLocalnet, 1));
            }
            for (link, family) in links {
                match family {
                    Family::Ipv4 => wanted.push((SysctlKey::Ipv4ProxyDelay(link.clone()), 0)),
                    Family::Ipv6 => wanted
                        .extend([(SysctlKey::Ipv6ProxyDelay(link.clone()), 0), (SysctlKey::ProxyNdp, 1)]),
                }
            }
        }
        let wanted: Vec<Sysctl> = wanted.into_iter().map(|(key, value)| Sysctl { key, value }).collect();
        if wanted == self.written {
            return;
        }
        self.failures.clear();
        for sysctl in &wanted {
            let is_longer =
                |seconds: u32| sysctl.key == SysctlKey::TcpTimeoutCloseWait && seconds > sysctl.value;
            if !kernel.sysctl_value(&sysctl.key).is_some_and(is_longer) {
                if let Err(error) = kernel.set_sysctl(sysctl) {
                    self.failures.insert(sysctl.key.clone(), error.to_string());
                }
                self.changed.get_or_insert_default().insert(sysctl.key.clone());
            }
        }
        self.written = wanted;
    }
}

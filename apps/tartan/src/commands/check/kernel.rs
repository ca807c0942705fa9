//! `tartan check kernel`: tests whether this machine's kernel has what Tartan uses. It needs no agent.

use anyhow::{Context, Result};
use serde::Serialize;
use tartan_dataplane::nftables::TableFamily;
use tartan_kernel::features::{KernelFeature, Support};
use tartan_objects::network::Preset;
use tartan_privileges::NEEDS_ROOT;

use crate::output::table::{self, Rows};

/// The presets that do not work without a feature.
type Presets = &'static [Preset];
const ALL: Presets = &[Preset::Flannel, Preset::Canal, Preset::Calico, Preset::Weave];
const BRIDGED: Presets = &[Preset::Flannel, Preset::Weave];
const ROUTED: Presets = &[Preset::Canal, Preset::Calico];
const OVERLAYS: Presets = &[Preset::Flannel, Preset::Canal, Preset::Weave];
const OPTIONAL: Presets = &[];

/// Each feature with its name, its purpose, and its kernel options without `CONFIG_`. `docs/limits.md` lists them, too.
const FEATURES: [(KernelFeature, &str, &str, &str, Presets); 16] = [
    (
        KernelFeature::Tables(TableFamily::Inet),
        "nftables",
        "filters, NAT and policy",
        "NF_TABLES_INET NF_CONNTRACK_LABELS NF_CONNTRACK_ZONES NFT_CT NFT_NAT NFT_MASQ NFT_FIB_INET",
        ALL,
    ),
    (KernelFeature::Veth, "veth", "pod interfaces", "VETH", ALL),
    (KernelFeature::Vxlan, "vxlan", "the path vxlan", "VXLAN", OVERLAYS),
    (KernelFeature::Bridge, "bridge", "bridged pods", "BRIDGE", BRIDGED),
    (
        KernelFeature::Tables(TableFamily::Bridge),
        "nftables-bridge",
        "bridged pods",
        "NF_TABLES_BRIDGE",
        BRIDGED,
    ),
    (
        KernelFeature::BridgeFilter,
        "br_netfilter",
        "Services and policy for bridged pods",
        "BRIDGE_NETFILTER",
        BRIDGED,
    ),
    (
        KernelFeature::BpfGuards,
        "bpf-guards",
        "faster anti-spoofing for routed pods",
        "BPF_SYSCALL DEBUG_INFO_BTF NETFILTER_BPF_LINK NET_XGRESS",
        OPTIONAL,
    ),
    (
        KernelFeature::Tables(TableFamily::Arp),
        "nftables-arp",
        "routed pods without BPF guards",
        "NF_TABLES_ARP",
        ROUTED,
    ),
    (
        KernelFeature::FlowCache,
        "fast-path",
        "the fast path",
        "BPF_SYSCALL DEBUG_INFO_BTF NET_CLS_BPF NET_SCH_INGRESS",
        OPTIONAL,
    ),
    (KernelFeature::Tun, "tun", "the path sleeve", "TUN", &[Preset::Weave]),
    (
        KernelFeature::Esp,
        "esp",
        "encryption in the kernel",
        "XFRM_USER INET_ESP INET6_ESP CRYPTO_GCM",
        OPTIONAL,
    ),
    (KernelFeature::WireGuard, "wireguard", "the path wireguard", "WIREGUARD", OPTIONAL),
    (
        KernelFeature::ConntrackEvents,
        "conntrack-events",
        "the flow log",
        "NF_CT_NETLINK NF_CONNTRACK_EVENTS NF_CONNTRACK_TIMESTAMP",
        OPTIONAL,
    ),
    (
        KernelFeature::PacketLog,
        "nflog",
        "the list of denied connections",
        "NETFILTER_NETLINK_LOG NFT_LOG",
        OPTIONAL,
    ),
    (KernelFeature::Services, "services", "Services", "NFT_REJECT NFT_NUMGEN NFT_REDIR", OPTIONAL),
    (
        KernelFeature::DnsQueue,
        "dns-queue",
        "rules by DNS name",
        "NETFILTER_NETLINK_QUEUE NFT_QUEUE NETFILTER_NETLINK_LOG NFT_LOG NFT_LIMIT",
        OPTIONAL,
    ),
];

/// The result for one feature.
#[derive(Debug, Serialize)]
pub(crate) struct FeatureRow {
    feature: &'static str,
    /// Whether the kernel has the feature, or `None` if the test could not run.
    present: Option<bool>,
    required: bool,
    purpose: &'static str,
    options: Vec<String>,
    error: Option<String>,
}

impl FeatureRow {
    /// Describes the problem if a required feature is missing.
    pub(crate) fn problem(&self) -> Option<String> {
        let FeatureRow { feature, purpose, .. } = self;
        let error = self.error.as_ref().filter(|_| self.required && self.present == Some(false))?;
        Some(format!(
            "the kernel lacks {feature} ({}), which is needed for {purpose}: {error}",
            self.options.join(", ")
        ))
    }
}

impl Rows for FeatureRow {
    const HEADER: &[&str] = &["FEATURE", "PRESENT", "REQUIRED", "USED FOR", "DETAIL"];
    const NOTES: &[&str] = &["DETAIL"];
    const PLURAL: &str = "features";
    fn cells(&self) -> Vec<String> {
        let detail =
            self.error.as_ref().map(|error| format!("{error}; kernel options: {}", self.options.join(", ")));
        let present = self.present.map_or_else(|| "unknown".into(), table::yes);
        vec![
            self.feature.into(),
            present,
            table::yes(self.required),
            self.purpose.into(),
            detail.unwrap_or_else(|| "-".into()),
        ]
    }
}

/// Tests all features. A feature is required if `preset` needs it, or any preset if none is given.
///
/// # Errors
/// Fails unless the caller may create network namespaces.
pub(crate) fn test(preset: Option<Preset>) -> Result<Vec<FeatureRow>> {
    let (mut rows, mut has_bpf_guards) = (Vec::new(), false);
    for (feature, name, purpose, options, presets) in FEATURES {
        let (present, error) =
            match feature.test().with_context(|| format!("cannot test the kernel; {NEEDS_ROOT}"))? {
                Support::Present => (Some(true), None),
                Support::Missing(error) => (Some(false), Some(error)),
                Support::Unknown(error) => (None, Some(error)),
            };
        has_bpf_guards |= feature == KernelFeature::BpfGuards && present == Some(true);
        let is_replaced = has_bpf_guards && feature == KernelFeature::Tables(TableFamily::Arp);
        let required = !is_replaced && preset.map_or(!presets.is_empty(), |preset| presets.contains(&preset));
        let options = options.split(' ').map(|option| format!("CONFIG_{option}")).collect();
        rows.push(FeatureRow { feature: name, present, required, purpose, options, error });
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_option() {
        let limits = include_str!("../../../../../docs/limits.md");
        for option in FEATURES.iter().flat_map(|(_, _, _, options, _)| options.split(' ')) {
            assert!(limits.contains(&format!("`{option}`")), "{option}");
        }
    }
}

//! The ruleset: the chains and sets of all tables that the agent keeps, apart from the policy table. Rules name no pod
//! and no peer; those are set elements, which are reconciled separately.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use tartan_model::Attachment;

use crate::nftables::{Table, TableFamily};
use crate::{DockerHost, antispoof, egress, exposure, host_ports, masquerade, plain, querier, services};

/// The chains and sets of Tartan's nftables tables, except the policy table, as one kernel object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Ruleset {
    /// True if the tables are as this process wrote them. Otherwise they are rewritten, in one transaction.
    pub intact: bool,
    /// True if the tables are not intact only because the host has changed, for example when Docker starts.
    #[serde(skip)]
    pub is_outdated: bool,
    /// The optional chains. `None` means that the agent does not know yet which it needs, and keeps the chains and the
    /// features' tables that the kernel has.
    pub parts: Option<Parts>,
    /// True if unencrypted packets are dropped where encryption is required. While `parts` is `None`, this can only be
    /// turned on.
    pub refuses_plain: bool,
    /// The tables that features define, each named `tartan.FEATURE`.
    #[serde(skip)]
    pub features: Vec<Table>,
    /// While `parts` is `None`, the attachments that are already known. Their tables are added if the kernel lacks them.
    #[serde(skip)]
    pub known_attachments: BTreeSet<Attachment>,
}

/// The chains of the main tables that exist only where they are needed, because they slow packets down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Parts {
    /// Enables masquerading, which makes the kernel track all connections.
    pub masquerade: bool,
    /// Enables isolation between networks.
    pub isolation: bool,
    /// Makes bridges drop frames that have not passed the IP hooks, where policies are enforced.
    #[serde(rename = "judged")]
    pub bridge_policy: bool,
    /// Enables host ports, which also make the kernel track all connections.
    pub host_ports: bool,
    /// The node has no bridged pods, and gets none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_bridged_pods: bool,
    /// The node has no routed pods, and gets none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_routed_pods: bool,
    /// The node masquerades, but has no tunnel packets to exempt from that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_tunnels: bool,
}

impl Ruleset {
    /// Returns an unmodified ruleset with these optional chains and no feature tables.
    pub fn of(parts: Parts) -> Ruleset {
        Ruleset { intact: true, parts: Some(parts), ..Ruleset::default() }
    }

    /// Returns a ruleset that must be rewritten. Its optional parts are inferred from the `inet` table's chain names.
    pub fn from_chains(names: &[String]) -> Ruleset {
        let has = |chain: &str| names.iter().any(|name| name == chain);
        let parts = Parts {
            masquerade: has(masquerade::MASQUERADE_CHAIN),
            isolation: has(masquerade::ISOLATION_CHAIN),
            bridge_policy: has(antispoof::SEEN_CHAIN),
            host_ports: has(host_ports::CHAIN),
            no_tunnels: has(masquerade::MASQUERADE_CHAIN) && !has(masquerade::TUNNEL_CHAIN),
            ..Parts::default()
        };
        Ruleset { parts: Some(parts), refuses_plain: has(plain::CHAIN), ..Ruleset::default() }
    }

    /// Returns the three main tables and then the features' tables, including those that the node does not
    /// [need](Parts::needs). With `uses_bpf`, BPF programs do anti-spoofing for routed pods and the node in place of
    /// chains, using the same elements. `docker` adds the chains that are needed alongside Docker's firewall.
    pub fn tables(
        &self,
        uses_bpf: bool,
        docker: Option<&DockerHost>,
        forwarding: &exposure::Forwarding,
    ) -> Vec<Table> {
        let parts = self.parts.unwrap_or_default();
        let mut inet = antispoof::inet(parts, uses_bpf);
        if parts.masquerade || parts.host_ports {
            inet.chains.push(masquerade::leave());
        }
        if parts.masquerade {
            inet.chains.push(masquerade::chain());
        }
        if parts.masquerade && !parts.no_tunnels {
            inet.chains.extend(masquerade::tunnel_chains());
        }
        inet.chains.extend(parts.host_ports.then(host_ports::chains).into_iter().flatten());
        inet.chains.extend(parts.bridge_policy.then(antispoof::mark_seen));
        inet.chains.extend(self.refuses_plain.then(|| plain::chains(parts.masquerade)).into_iter().flatten());
        inet.chains.extend(docker.into_iter().flat_map(DockerHost::chains));
        inet.sets.extend(masquerade::sets().chain(host_ports::sets()).chain(plain::sets()));
        let mut bridge = antispoof::bridge(parts);
        bridge.chains.push(querier::chain());
        let main = [bridge, antispoof::arp(), inet].map(antispoof::with_counters);
        let mut features = self.features.to_vec();
        let has_nat = features.iter().any(|table| [services::TABLE, egress::TABLE].contains(&table.id));
        if let Some(table) = features.iter_mut().find(|table| table.id == exposure::TABLE) {
            exposure::add_host_chains(table, forwarding, has_nat || parts.masquerade || parts.host_ports);
        }
        if let Some(docker) = docker {
            for table in &mut features {
                if table.id == services::TABLE {
                    table.chains.extend(docker.service_chains(services::translated()));
                } else if table.id == egress::TABLE {
                    table.chains.extend(docker.egress_chains(egress::selected_connections()));
                }
            }
        }
        main.into_iter().chain(features).collect()
    }

    /// Returns what the kernel has after this ruleset, whose `parts` are unknown, is written over `found`.
    pub fn added_to(&self, found: &Ruleset) -> Ruleset {
        let mut parts = found.parts.unwrap_or_default();
        if self.known_attachments.contains(&Attachment::Bridge) {
            parts.no_bridged_pods = false;
        }
        if self.known_attachments.contains(&Attachment::Routed) {
            parts.no_routed_pods = false;
        }
        Ruleset {
            parts: Some(parts),
            refuses_plain: found.refuses_plain || self.refuses_plain,
            ..found.clone()
        }
    }

    pub(crate) fn matches(&self, found: &Ruleset) -> bool {
        if self.parts.is_some() {
            return self == found;
        }
        let added = self.added_to(found);
        self.intact == found.intact
            && added.refuses_plain == found.refuses_plain
            && added.parts == Some(found.parts.unwrap_or_default())
    }
}

impl Parts {
    /// Returns true if the node needs the main table of a family. Some kernels lack the families `bridge` and `arp`.
    pub const fn needs(self, family: TableFamily, uses_bpf: bool) -> bool {
        match family {
            TableFamily::Inet => true,
            TableFamily::Bridge => !self.no_bridged_pods,
            TableFamily::Arp => !self.no_routed_pods && !uses_bpf,
        }
    }
}

impl fmt::Display for Ruleset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { masquerade, isolation, bridge_policy, host_ports, .. } = self.parts.unwrap_or_default();
        write!(f, "ruleset tartan")?;
        write!(f, "{}", if masquerade { " with masquerade" } else { "" })?;
        write!(f, "{}", if isolation { " with network isolation" } else { "" })?;
        write!(f, "{}", if bridge_policy { " with bridge filtering" } else { "" })?;
        write!(f, "{}", if host_ports { " with host ports" } else { "" })?;
        self.features.iter().try_for_each(|table| write!(f, " with table {}", table.id.name))?;
        write!(f, "{}", if self.refuses_plain { " dropping unencrypted packets" } else { "" })?;
        match (self.intact, self.is_outdated) {
            (true, _) => Ok(()),
            (false, true) => write!(f, " from before a change of the host"),
            (false, false) => write!(f, " modified by another program"),
        }
    }
}

//! Writes and reads the ruleset row: chooses the tables that this node needs, and keeps Tartan's rule in Docker's chain.

use std::collections::BTreeSet;

use tartan_dataplane::exposure::{self, Forwarding};
use tartan_dataplane::nftables::{Table, TableFamily, TableId};
use tartan_dataplane::{self as dataplane, DockerHost, Parts, Row, Step, StepError, reasons};
use tartan_model::{Family, IfName};

use super::docker::{self, UserChains};
use super::elements;
use super::socket::Nftables;
use super::tables::{StepResult, Tables};
use super::uapi::NFT_MSG_GETCHAIN;
use super::writer::{read_error, table_error};
use crate::{Denied, KernelError};

#[derive(Debug)]
pub(crate) struct Ruleset {
    pub(crate) tables: Tables,
    /// The row that was last written.
    row: dataplane::Ruleset,
    /// True if BPF programs guard routed pods and the node, in place of nftables chains.
    uses_bpf: bool,
    /// The state of Docker's chains after the ruleset was last written.
    docker: UserChains,
    /// The current host properties that the chains depend on.
    host: HostState,
    /// The families whose `FORWARD` policy was last due. A failure is not retried until the ruleset is written again.
    tried_drops: Vec<Family>,
    /// Returns true if the user has asked Docker not to set that policy.
    pub(crate) is_drop_declined: fn() -> bool,
    /// The value of `host` when the chains were last written, or `None` if Docker was absent.
    docker_host: Option<DockerHost>,
    /// The host's forwarding when the chains were last written.
    forwarding: Forwarding,
}

/// The properties of the host that the ruleset depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostState {
    /// Bridges that connect this host to other machines.
    pub(crate) uplink_bridges: BTreeSet<IfName>,
    pub(crate) has_docker_bridge: bool,
    /// The families for which only an agent has enabled forwarding.
    pub(crate) enabled_forwarding: BTreeSet<Family>,
    /// The families that the host does not forward yet.
    pub(crate) disabled_forwarding: BTreeSet<Family>,
}

impl Ruleset {
    pub(crate) fn open() -> Result<Ruleset, KernelError> {
        let row = dataplane::Ruleset::of(Parts::default());
        Ok(Ruleset {
            tables: Tables::open(row.tables(false, None, &Forwarding::default()))?,
            row,
            uses_bpf: false,
            docker: UserChains::default(),
            host: HostState::default(),
            tried_drops: Vec::new(),
            is_drop_declined: || false,
            docker_host: None,
            forwarding: Forwarding::default(),
        })
    }

    /// Returns the socket, for reading other programs' tables.
    pub(crate) fn nft(&mut self) -> &mut Nftables {
        &mut self.tables.writer.nft
    }

    /// Selects whether BPF programs or nftables chains guard routed pods and the node. The ruleset must then be
    /// rewritten.
    pub(crate) fn set_bpf_guards(&mut self, uses_bpf: bool) {
        self.uses_bpf = uses_bpf;
        self.tables.written = None;
    }

    /// Updates the host properties that the chains depend on. Returns true if the ruleset may need to be
    /// rewritten.
    pub(crate) fn update_host(&mut self, update: impl FnOnce(&mut HostState)) -> bool {
        let before = self.host.clone();
        update(&mut self.host);
        self.host != before
    }

    /// Returns true if a table exists, whichever agent wrote it.
    pub(crate) fn has_table(&mut self, table: TableId) -> bool {
        self.nft().tables(table.family).is_ok_and(|names| names.iter().any(|name| name == table.name))
    }

    /// Reads the state of Docker's chains. If they exist, also returns the host properties that Tartan's chains depend
    /// on.
    fn read_docker(&mut self) -> Result<(UserChains, Option<DockerHost>), KernelError> {
        let chains = UserChains::read(self.nft())?;
        Ok((chains, chains.exist().then(|| DockerHost { uplink_bridges: self.host.uplink_bridges.clone() })))
    }

    fn read_forwarding(&mut self) -> Result<Forwarding, KernelError> {
        Ok(Forwarding {
            // The rules must be in place before forwarding is enabled.
            confined: &self.host.enabled_forwarding | &self.host.disabled_forwarding,
            guards_docker: self.has_iptables_docker()?,
            uplink_bridges: self.host.uplink_bridges.clone(),
        })
    }

    /// Returns true if Docker runs with its iptables backend. The other backend creates its table before its bridges.
    fn has_iptables_docker(&mut self) -> Result<bool, KernelError> {
        Ok(self.host.has_docker_bridge && !docker::uses_nftables(self.nft())?)
    }

    /// Sets the `FORWARD` policy to DROP for each family that Docker filters and whose forwarding an agent has enabled, and
    /// returns those families. Docker sets that policy only if it enables IP forwarding itself (`setup_ip_forwarding.go`).
    pub(crate) fn apply_drop_policies(&mut self) -> Vec<Family> {
        let mut due = self.due_drops().unwrap_or_default();
        self.tried_drops.clone_from(&due);
        due.retain(|family| {
            if (self.is_drop_declined)() {
                return true;
            }
            let result = docker::drop_by_default(&mut self.tables.writer.nft, *family);
            match &result {
                Ok(()) => tracing::info!(
                    "set the {family} policy of FORWARD to DROP, as Docker does if it starts first"
                ),
                Err(refused) => {
                    tracing::warn!("cannot set the {family} policy of FORWARD to DROP: {refused}")
                }
            }
            result.is_ok()
        });
        due
    }

    fn due_drops(&mut self) -> Result<Vec<Family>, KernelError> {
        let mut due = Vec::new();
        if self.host.enabled_forwarding.is_empty() || !self.has_iptables_docker()? {
            return Ok(due);
        }
        for family in &self.host.enabled_forwarding {
            due.extend(docker::is_filtering(&mut self.tables.writer.nft, *family)?.then_some(*family));
        }
        Ok(due)
    }

    /// Reads the ruleset and its set elements as rows. Returns no rows if none of the tables exists.
    pub(crate) fn read(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(seen) = self.tables.fingerprint()? else { return Ok(Vec::new()) };
        let is_untouched = self.tables.written == Some(seen);
        let is_intact = is_untouched
            && self.read_docker()? == (self.docker, self.docker_host.clone())
            && self.read_forwarding()? == self.forwarding
            && self.due_drops()?.iter().all(|family| self.tried_drops.contains(family));
        let mut row = if is_intact { self.row.clone() } else { self.read_row()? };
        row.is_outdated = is_untouched && !is_intact;
        if is_intact && self.tables.has_undeclared()? {
            // The placeholder makes the row differ from the desired one, so the next write deletes the previous agent's tables.
            row.features.push(Table { id: TableId::inet("tartan.*"), sets: Vec::new(), chains: Vec::new() });
        }
        Ok([Row::Ruleset(row)]
            .into_iter()
            .chain(self.tables.elements()?.into_iter().map(Row::Element))
            .collect())
    }

    /// Returns the counters of dropped packets, per interface and reason.
    pub(crate) fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        let mut all = Vec::new();
        let main = TableFamily::ALL.map(|family| (TableId::from(family), reasons(family)));
        for (table, reasons) in main.into_iter().chain([(exposure::TABLE, &exposure::REASONS[..])]) {
            for reason in reasons.iter().copied() {
                let counters = elements::dump(self.nft(), table, reason.set(), elements::decode_counter)?;
                all.extend(counters.into_iter().map(|(interface, packets, bytes)| Denied {
                    interface,
                    reason,
                    packets,
                    bytes,
                }));
            }
        }
        Ok(all)
    }

    /// Applies steps to the ruleset and its set elements, and returns one result per step.
    pub(crate) fn apply(&mut self, steps: &[Step]) -> Vec<StepResult> {
        if steps.iter().any(|step| matches!(step, Step::Remove { row: Row::Ruleset(_) })) {
            let removed = self.tables.remove().and_then(|()| {
                Family::ALL.map(|family| docker::remove(self.nft(), family)).into_iter().collect()
            });
            return vec![removed.map_err(|refused| table_error(TableId::MAIN, refused)); steps.len()];
        }
        let wanted = steps.iter().find_map(|step| match step {
            Step::Create { row: Row::Ruleset(row) } | Step::Change { to: Row::Ruleset(row), .. } => Some(row),
            _ => None,
        });
        let Some(wanted) = wanted else { return self.tables.apply(steps, false) };
        if let Err(error) = self.configure(wanted) {
            let refused = read_error(&error);
            return vec![Err(StepError::Kernel { errno: refused.errno, text: refused.text }); steps.len()];
        }
        let results = self.tables.apply(steps, true);
        // Use a separate transaction, so that an error in Docker's table cannot block Tartan's tables.
        self.docker = self.docker.accept_pods(self.nft());
        results
    }

    /// Declares the desired tables. If `wanted` does not specify the optional parts, keeps those that are in the kernel.
    fn configure(&mut self, wanted: &dataplane::Ruleset) -> Result<(), KernelError> {
        let row = if wanted.parts.is_some() { wanted.clone() } else { wanted.added_to(&self.read_row()?) };
        self.row = dataplane::Ruleset { intact: true, ..row };
        (self.docker, self.docker_host) = self.read_docker()?;
        self.forwarding = self.read_forwarding()?;
        let parts = self.row.parts.unwrap_or_default();
        let is_needed =
            |table: &Table| table.id.name != TableId::MAIN || parts.needs(table.id.family, self.uses_bpf);
        let tables = self
            .row
            .tables(self.uses_bpf, self.docker_host.as_ref(), &self.forwarding)
            .into_iter()
            .partition(is_needed);
        // A previous agent's feature tables stay until this one knows whether it needs them.
        self.tables.declare(tables, wanted.parts.is_none())
    }

    /// Returns the row for tables that this process has not written, or that have changed since.
    fn read_row(&mut self) -> Result<dataplane::Ruleset, KernelError> {
        let row =
            dataplane::Ruleset::from_chains(&self.tables.names(NFT_MSG_GETCHAIN, TableFamily::Inet.into())?);
        let existing = self.tables.existing()?;
        let lacks = |family| !existing.contains(&(family, TableId::MAIN.into()));
        // With BPF guards, only their elements show that the node has routed pods.
        let no_routed_pods = lacks(TableFamily::Arp)
            && !self
                .tables
                .elements()?
                .iter()
                .any(|it| it.table == TableFamily::Inet.into() && it.link().is_some());
        let parts = row.parts.map(|parts| Parts {
            no_bridged_pods: lacks(TableFamily::Bridge),
            no_routed_pods,
            ..parts
        });
        Ok(dataplane::Ruleset { parts, features: self.row.features.clone(), ..row })
    }
}

//! Maintains the ruleset, that is, the three `tartan` tables (bridge, arp and inet): writes their chains and sets,
//! detects changes by other processes, and adds and removes set elements.
//!
//! A table exists only while the node needs it. The elements of an absent table wait in memory until it is created.
//!
//! On Linux 6.9 and later, the tables are owned by the agent's socket (`NFT_TABLE_F_OWNER`), so that no other process
//! can change them. They are also persistent (`NFT_TABLE_F_PERSIST`), so that they outlive the agent and the next agent
//! can take them over.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use tartan_dataplane::nftables::{Chain, Holds, Table, TableFamily};
use tartan_dataplane::{
    DockerHost, Element, ForeignChain, ForeignNat, Notice, Parts, PublishedPort, Row, Step, StepError, TABLE,
    parts_of, reasons, refuses_plain, ruleset,
};
use tartan_model::Family;

use super::docker::{self, UserChains};
use super::socket::{Batch, Nftables};
use super::uapi::*;
use super::{ForeignLimit, elements, foreign, foreign_nat, limits};
use crate::wire::{self, Attributes};
use crate::{Denied, KernelError, Refused};

/// Flags of a table that only its owner can change, and that outlives the owner's socket.
pub(super) const OWNED: u32 = NFT_TABLE_F_OWNER | NFT_TABLE_F_PERSIST;

/// Writes and reads the `tartan` tables.
#[derive(Debug)]
pub(crate) struct Ruleset {
    nft: Nftables,
    parts: Parts,
    /// True if the ruleset drops unencrypted packets that should have been encrypted.
    refuses_plain: bool,
    /// True if BPF programs guard routed pods and the node, in place of nftables chains.
    uses_bpf: bool,
    /// The state of Docker's chains after the ruleset was last written.
    docker: UserChains,
    /// The current host properties that the chains for Docker depend on.
    host: DockerHost,
    /// The address families whose `FORWARD` policy must be set to DROP once Docker filters them.
    pending_drops: BTreeSet<Family>,
    /// Returns true if the user has asked Docker not to set that policy.
    pub(crate) is_drop_declined: fn() -> bool,
    /// The value of `host` when the chains were last written, or `None` if Docker was absent.
    docker_host: Option<DockerHost>,
    /// The tables that the node needs.
    tables: Vec<Table>,
    /// The elements of the other tables.
    waiting: BTreeSet<Element>,
    /// The changes of `waiting`, which the kernel does not report.
    notices: Vec<Notice>,
    /// The table flags in use: [`OWNED`], or 0 if the kernel does not support ownership.
    flags: u32,
    /// The fingerprint of the tables just after this process wrote them.
    written_fingerprint: Option<u64>,
}

/// The result of applying one step.
type StepResult = Result<(), StepError>;

impl Ruleset {
    pub(crate) fn open() -> Result<Ruleset, KernelError> {
        let parts = Parts::default();
        Ok(Ruleset {
            nft: Nftables::open()?,
            parts,
            refuses_plain: false,
            uses_bpf: false,
            docker: UserChains::default(),
            host: DockerHost::default(),
            pending_drops: BTreeSet::new(),
            is_drop_declined: || false,
            docker_host: None,
            tables: ruleset(parts, false, false, None).into(),
            waiting: BTreeSet::new(),
            notices: Vec::new(),
            flags: OWNED,
            written_fingerprint: None,
        })
    }

    /// Selects whether BPF programs or nftables chains guard routed pods and the node. The ruleset must then be
    /// rewritten.
    pub(crate) fn set_bpf_guards(&mut self, uses_bpf: bool) {
        self.uses_bpf = uses_bpf;
        self.rebuild_tables();
        self.written_fingerprint = None;
    }

    fn rebuild_tables(&mut self) {
        let all = ruleset(self.parts, self.refuses_plain, self.uses_bpf, self.docker_host.as_ref());
        self.tables = all.into_iter().filter(|table| self.needs(table.family)).collect();
    }

    fn needs(&self, family: TableFamily) -> bool {
        self.parts.needs(family, self.uses_bpf)
    }

    /// Returns the changes of elements whose table is absent.
    pub(crate) fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// Updates the host properties that the chains for Docker depend on. Returns true if the ruleset may need to be
    /// rewritten.
    pub(crate) fn update_host(&mut self, update: impl FnOnce(&mut DockerHost)) -> bool {
        let before = self.host.clone();
        update(&mut self.host);
        self.host != before && self.docker.exist()
    }

    /// Reads the state of Docker's chains. If they exist, also returns the host properties that Tartan's chains depend
    /// on.
    fn read_docker(&mut self) -> Result<(UserChains, Option<DockerHost>), KernelError> {
        let chains = UserChains::read(&mut self.nft)?;
        Ok((chains, chains.exist().then(|| self.host.clone())))
    }

    /// Sets the `FORWARD` policy to DROP for each family in `pending` that Docker filters, and returns those families.
    ///
    /// Docker sets that policy only if it enables IP forwarding itself (`setup_ip_forwarding.go`). `pending` lists the
    /// families for which the agent enabled forwarding first. Families that Docker does not filter yet are remembered,
    /// and the ruleset is reported as not intact once Docker starts to filter them.
    pub(crate) fn apply_pending_drop_policies(&mut self, pending: BTreeSet<Family>) -> Vec<Family> {
        self.pending_drops = pending;
        let due = self.due_drops().unwrap_or_default();
        for family in &due {
            self.pending_drops.remove(family);
            if (self.is_drop_declined)() {
                continue;
            }
            match docker::drop_by_default(&mut self.nft, *family) {
                Ok(()) => tracing::info!(
                    "set the {family} policy of FORWARD to DROP, as Docker does if it starts first"
                ),
                Err(refused) => {
                    tracing::warn!("cannot set the {family} policy of FORWARD to DROP: {refused}")
                }
            }
        }
        due
    }

    fn due_drops(&mut self) -> Result<Vec<Family>, KernelError> {
        let mut due = Vec::new();
        for family in &self.pending_drops {
            due.extend(docker::is_filtering(&mut self.nft, *family)?.then_some(*family));
        }
        Ok(due)
    }

    pub(crate) fn disable_ownership(&mut self) {
        self.flags = 0;
    }

    /// Returns the netlink port ID that notifications about this socket's own changes carry.
    pub(crate) fn port_id(&self) -> u32 {
        self.nft.port_id()
    }

    /// Reads the ruleset and its set elements as rows. Returns no rows if none of the tables exists.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn read(&mut self) -> Result<Vec<Row>, KernelError> {
        let Some(seen) = self.fingerprint()? else { return Ok(Vec::new()) };
        let intact = self.written_fingerprint == Some(seen)
            && self.read_docker()? == (self.docker, self.docker_host.clone())
            && self.due_drops()?.is_empty();
        let (parts, refuses_plain) =
            if intact { (self.parts, self.refuses_plain) } else { self.read_parts()? };
        let ruleset = Row::Ruleset(tartan_dataplane::Ruleset { intact, parts: Some(parts), refuses_plain });
        let elements = self.elements(&TableFamily::ALL)?.into_iter().chain(self.waiting.iter().cloned());
        Ok([ruleset].into_iter().chain(elements.map(Row::Element)).collect())
    }

    /// Reads the elements of these families' tables from the kernel.
    fn elements(&mut self, families: &[TableFamily]) -> Result<Vec<Element>, KernelError> {
        let mut all = Vec::new();
        for Table { family, sets, .. } in ruleset(Parts::default(), false, false, None) {
            // Packets fill the counter sets.
            let managed =
                sets.iter().filter(|set| families.contains(&family) && set.holds != Holds::Counters);
            for set in managed.map(|set| set.name) {
                let found =
                    self.nft.dump(NFT_MSG_GETSETELEM, family, &elements::dump_request(set), |body| {
                        let (_, list) = elements::parse_list(body)?;
                        Some(
                            list.filter_map(|bytes| elements::element(family, set, bytes))
                                .collect::<Vec<_>>(),
                        )
                    })?;
                all.extend(found.into_iter().flatten());
            }
        }
        Ok(all)
    }

    /// Returns the counters of dropped packets, per interface and reason.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn denied(&mut self) -> Result<Vec<Denied>, KernelError> {
        let mut all = Vec::new();
        for family in TableFamily::ALL {
            for reason in reasons(family) {
                let lists = self.nft.dump(
                    NFT_MSG_GETSETELEM,
                    family,
                    &elements::dump_request(reason.set()),
                    |body| {
                        let (_, list) = elements::parse_list(body)?;
                        Some(list.filter_map(elements::decode_counter).collect::<Vec<_>>())
                    },
                )?;
                all.extend(lists.into_iter().flatten().map(|(interface, packets, bytes)| Denied {
                    interface,
                    reason: *reason,
                    packets,
                    bytes,
                }));
            }
        }
        Ok(all)
    }

    /// Returns the chains of other programs that can filter forwarded packets.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn foreign_chains(&mut self) -> Result<Vec<ForeignChain>, KernelError> {
        foreign::read(&mut self.nft)
    }

    pub(crate) fn foreign_nat(&mut self, ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
        foreign_nat::read(&mut self.nft, ports)
    }

    pub(crate) fn flowtables(&mut self) -> Result<Vec<String>, KernelError> {
        foreign::flowtables(&mut self.nft)
    }

    /// Returns a rate limit or quota in other programs' rules for forwarded packets.
    pub(crate) fn foreign_limit(&mut self) -> Result<Option<ForeignLimit>, KernelError> {
        limits::find_any(&mut self.nft)
    }

    /// Applies steps to the ruleset and its set elements, and returns one result per step. Tries a single transaction
    /// first; if that fails, writes the ruleset and the elements separately.
    pub(crate) fn apply(&mut self, steps: &[Step]) -> Vec<StepResult> {
        if steps.iter().any(|step| matches!(step, Step::Remove { row: Row::Ruleset(_) })) {
            // Deleting the tables also deletes their elements.
            return vec![self.remove(); steps.len()];
        }
        let wanted = steps.iter().find_map(written_ruleset);
        let writes = wanted.is_some();
        let mut batch = Batch::default();
        if let Some(ruleset) = wanted {
            if let Err(error) = self.configure(ruleset) {
                return vec![Err(step_error(read_error(&error))); steps.len()];
            }
            self.adopt();
            self.append_update(&mut batch, self.flags);
        }
        self.update_waiting(steps);
        for add in [false, true] {
            let elements = steps.iter().filter_map(element_of);
            let elements = elements.filter(|(adds, element)| *adds == add && self.needs(element.table));
            elements::write(&mut batch, add, &elements.map(|(_, element)| element).collect::<Vec<_>>());
        }
        let committed = self.nft.commit(&batch);
        let results = if committed.is_ok() && (!writes || self.record_fingerprint()) {
            vec![Ok(()); steps.len()]
        } else {
            let ruleset = if writes { self.write() } else { Ok(()) };
            // `parts` now describes tables that the kernel does not have.
            self.written_fingerprint = self.written_fingerprint.filter(|_| ruleset.is_ok());
            self.apply_elements_separately(steps, &ruleset)
        };
        if writes {
            // Use a separate transaction, so that an error in Docker's table cannot block Tartan's tables.
            self.docker = self.docker.accept_pods(&mut self.nft);
        }
        results
    }

    /// Applies the steps on elements whose table is absent.
    fn update_waiting(&mut self, steps: &[Step]) {
        for (add, element) in steps.iter().filter_map(element_of) {
            if add && !self.needs(element.table) {
                self.waiting.insert(element.clone());
                self.notices.push(Notice::Is(Row::Element(element.clone())));
            } else if !add && self.waiting.remove(element) {
                self.notices.push(Notice::Gone(Row::Element(element.clone()).key()));
            }
        }
    }

    /// Appends messages that add the waiting elements whose table is needed now.
    fn append_waiting(&self, batch: &mut Batch) {
        let due: Vec<&Element> = self.waiting.iter().filter(|element| self.needs(element.table)).collect();
        elements::write(batch, true, &due);
    }

    /// Takes ownership of tables that a previous agent left. The kernel does not allow adding a base chain in the
    /// transaction that changes the owner (`nf_tables_addchain`). The tables would then have to be recreated, which drops
    /// bridged packets while both versions of a chain are hooked. Errors are left to the next transaction.
    fn adopt(&mut self) {
        if self.written_fingerprint.is_some() || self.flags == 0 {
            return;
        }
        let mut batch = Batch::default();
        for family in self.tables().unwrap_or_default() {
            batch.add_table(family, TABLE, self.flags);
        }
        self.nft.commit(&batch).ok();
    }

    /// Builds the desired tables. If `wanted` does not specify the optional parts, keeps those that are in the kernel.
    fn configure(&mut self, wanted: &tartan_dataplane::Ruleset) -> Result<(), KernelError> {
        let (parts, refuses_plain) = match wanted.parts {
            Some(parts) => (parts, false),
            None => self.read_parts()?,
        };
        (self.parts, self.refuses_plain) = (parts, refuses_plain || wanted.refuses_plain);
        (self.docker, self.docker_host) = self.read_docker()?;
        self.rebuild_tables();
        let unneeded: Vec<TableFamily> =
            self.tables()?.into_iter().filter(|family| !self.needs(*family)).collect();
        let elements = self.elements(&unneeded)?;
        self.waiting.extend(elements);
        Ok(())
    }

    /// Returns which optional parts of the ruleset are in the kernel, and whether it drops unencrypted packets.
    fn read_parts(&mut self) -> Result<(Parts, bool), KernelError> {
        let chains = self.chains(TableFamily::Inet)?;
        let names = || chains.iter().map(String::as_str);
        let tables = self.tables()?;
        let no_bridged_pods = !tables.contains(&TableFamily::Bridge);
        // With BPF guards, only their elements show that the node has routed pods.
        let no_routed_pods = !tables.contains(&TableFamily::Arp)
            && !self.elements(&[TableFamily::Inet])?.iter().any(|element| element.value.link().is_some());
        Ok((Parts { no_bridged_pods, no_routed_pods, ..parts_of(names()) }, refuses_plain(names())))
    }

    fn chains(&mut self, family: TableFamily) -> Result<Vec<String>, KernelError> {
        let name = |body: &[u8]| {
            if_ours(body).and_then(|()| Some(wire::text(wire::find(body, NFTA_CHAIN_NAME)?)?.to_owned()))
        };
        self.nft.dump(NFT_MSG_GETCHAIN, family, &in_table(), name)
    }

    fn remove(&mut self) -> StepResult {
        let mut batch = Batch::default();
        for family in self.tables().map_err(|error| step_error(read_error(&error)))? {
            batch.delete_table(family, TABLE);
        }
        self.written_fingerprint = None;
        self.waiting.clear();
        let rules = Family::ALL.map(|family| docker::remove(&mut self.nft, family));
        let tables = self.nft.commit(&batch).map_err(first_error);
        rules.into_iter().fold(tables, Result::and).map_err(ruleset_error)
    }

    /// Appends messages that update the tables in place and delete the chains that are no longer needed.
    fn append_update(&mut self, batch: &mut Batch, flags: u32) {
        for family in self.tables().unwrap_or_default().into_iter().filter(|family| !self.needs(*family)) {
            batch.delete_table(family, TABLE);
        }
        for family in TableFamily::ALL {
            // If this dump fails, leftover chains are detected by the check after the write.
            let found = self.chains(family).unwrap_or_default();
            let Some(table) = self.tables.iter().find(|table| table.family == family) else { continue };
            batch.add_table(family, TABLE, flags);
            batch.clear_table(table);
            let is_wanted = |name: &&String| table.chains.iter().any(|chain| chain.name == name.as_str());
            let extra = found.iter().filter(|name| !is_wanted(name));
            extra.for_each(|name| batch.delete_chain(table, name));
            batch.fill_table(table);
        }
        self.append_waiting(batch);
    }

    /// Appends messages that create the tables from scratch.
    fn append_creation(&self, batch: &mut Batch, flags: u32) {
        for table in &self.tables {
            batch.add_table(table.family, TABLE, flags);
            batch.fill_table(table);
        }
        self.append_waiting(batch);
    }

    /// Writes the tables in a transaction of their own. Tables that cannot be updated in place, or that contain unknown
    /// objects, are recreated with their current elements. If the kernel does not support owned, persistent tables
    /// (before Linux 6.9), falls back to ordinary tables.
    fn write(&mut self) -> StepResult {
        let mut last = Refused::from_errno(libc::EBUSY);
        let preferred = self.flags;
        for flags in [OWNED, 0].into_iter().filter(|flags| flags & !preferred == 0) {
            for recreate in [false, true] {
                match self.try_write(flags, recreate) {
                    Ok(true) => {
                        if flags != preferred {
                            tracing::info!(
                                "this kernel does not support nftables table ownership; other programs can change \
                                 tartan's rules"
                            );
                        }
                        self.flags = flags;
                        return Ok(());
                    }
                    Ok(false) => {}
                    Err(refused) if is_table_conflict(refused.errno) => last = refused,
                    Err(refused) => return Err(ruleset_error(refused)),
                }
            }
        }
        let existing = self.tables().unwrap_or_default();
        let mut new = self.tables.iter().filter(|table| !existing.contains(&table.family));
        let unsupported = new.find(|table| !supports(&mut self.nft, table));
        Err(unsupported.map_or_else(|| ruleset_error(last), |table| StepError::NoTableFamily(table.family)))
    }

    /// Makes one attempt to write the tables. Returns false if they contain unknown sets or chains afterwards.
    fn try_write(&mut self, flags: u32, recreate: bool) -> Result<bool, Refused> {
        let mut batch = Batch::default();
        let mut kept = Vec::new();
        if recreate {
            let needed: Vec<TableFamily> = self.tables.iter().map(|table| table.family).collect();
            kept = self.elements(&needed).map_err(|error| read_error(&error))?;
            for family in self.tables().map_err(|error| read_error(&error))? {
                batch.delete_table(family, TABLE);
            }
        }
        if recreate {
            self.append_creation(&mut batch, flags);
        } else {
            self.append_update(&mut batch, flags);
        }
        elements::write(&mut batch, true, &kept.iter().collect::<Vec<_>>());
        self.nft.commit(&batch).map_err(first_error)?;
        Ok(self.record_fingerprint())
    }

    /// Records the fingerprint of the tables that were just written. Returns false if they contain unknown sets or
    /// chains.
    fn record_fingerprint(&mut self) -> bool {
        let names = |table: &Table| (table.sets.len(), table.chains.len());
        let wanted: Vec<(usize, usize)> = self.tables.iter().map(names).collect();
        let (parts, uses_bpf) = (self.parts, self.uses_bpf);
        self.waiting.retain(|element| !parts.needs(element.table, uses_bpf));
        let found: Result<Vec<(usize, usize)>, KernelError> = TableFamily::ALL
            .into_iter()
            .filter(|family| parts.needs(*family, uses_bpf))
            .map(|family| {
                let sets = self.nft.dump(NFT_MSG_GETSET, family, &in_table(), if_ours)?.len();
                Ok((sets, self.nft.dump(NFT_MSG_GETCHAIN, family, &in_table(), if_ours)?.len()))
            })
            .collect();
        self.written_fingerprint = self.fingerprint().ok().flatten();
        found.is_ok_and(|found| found == wanted) && self.written_fingerprint.is_some()
    }

    /// Applies the element steps with one message each, and retries without those that the kernel rejects, so that one
    /// bad element does not block the others.
    fn apply_elements_separately(&mut self, steps: &[Step], ruleset: &StepResult) -> Vec<StepResult> {
        let mut results: Vec<StepResult> =
            steps.iter().map(|step| if writes_ruleset(step) { ruleset.clone() } else { Ok(()) }).collect();
        loop {
            let mut batch = Batch::default();
            let mut positions = Vec::new();
            for (number, step) in steps.iter().enumerate() {
                let Some((add, element)) = element_of(step).filter(|(_, it)| self.needs(it.table)) else {
                    continue;
                };
                if results.get(number).is_some_and(Result::is_ok) {
                    positions.extend(elements::write_message(&mut batch, add, &[element]).map(|_| number));
                }
            }
            let Err(refused) = self.nft.commit(&batch) else { break };
            let mut dropped = 0;
            for (position, reason) in refused {
                let numbers = match positions.get(position) {
                    Some(number) => vec![*number],
                    None => positions.clone(),
                };
                for number in numbers {
                    if let Some(result) = results.get_mut(number).filter(|result| result.is_ok()) {
                        *result = Err(step_error(reason.clone()));
                        dropped += 1;
                    }
                }
            }
            if dropped == 0 {
                break;
            }
        }
        results.into_iter().zip(steps).map(|(result, step)| ignore_missing_on_remove(result, step)).collect()
    }

    /// Returns the address families in which a `tartan` table exists.
    fn tables(&mut self) -> Result<Vec<TableFamily>, KernelError> {
        let mut existing = Vec::new();
        for family in TableFamily::ALL {
            let found = self.nft.dump(NFT_MSG_GETTABLE, family, &Attributes::default(), if_ours)?;
            existing.extend((!found.is_empty()).then_some(family));
        }
        Ok(existing)
    }

    /// Hashes the tables, chains, rules and set definitions as the kernel reports them, without the set elements.
    /// Returns `None` if no `tartan` table exists.
    fn fingerprint(&mut self) -> Result<Option<u64>, KernelError> {
        // The attributes that define each object. Handles and use counts are left out.
        const CHAIN_ATTRIBUTES: [u16; 5] =
            [NFTA_CHAIN_TABLE, NFTA_CHAIN_NAME, NFTA_CHAIN_HOOK, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE];
        const RULE_ATTRIBUTES: [u16; 3] = [NFTA_RULE_TABLE, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS];
        const SET_ATTRIBUTES: [u16; 5] =
            [NFTA_SET_NAME, NFTA_SET_FLAGS, NFTA_SET_KEY_TYPE, NFTA_SET_KEY_LEN, NFTA_SET_TIMEOUT];
        const TABLE_ATTRIBUTES: [u16; 3] = [NFTA_TABLE_NAME, NFTA_TABLE_FLAGS, NFTA_TABLE_OWNER];
        let existing = self.tables()?;
        if existing.is_empty() {
            return Ok(None);
        }
        let mut hasher = DefaultHasher::new();
        for family in TableFamily::ALL {
            let parts: [(u8, &[u16], Attributes); 4] = [
                (NFT_MSG_GETTABLE, &TABLE_ATTRIBUTES, Attributes::default()),
                (NFT_MSG_GETCHAIN, &CHAIN_ATTRIBUTES, in_table()),
                (NFT_MSG_GETRULE, &RULE_ATTRIBUTES, in_table()),
                (NFT_MSG_GETSET, &SET_ATTRIBUTES, in_table()),
            ];
            for (kind, attributes, table) in parts {
                let mut found = self.nft.dump(kind, family, &table, |body| {
                    if_ours(body).map(|_| select_attributes(body, attributes))
                })?;
                // The kernel dumps rules in order, but guarantees no order for the other objects.
                if kind != NFT_MSG_GETRULE {
                    found.sort();
                }
                found.hash(&mut hasher);
            }
        }
        Ok(Some(hasher.finish()))
    }
}

/// Returns false if the kernel lacks a table's family. The test is one transaction that creates and deletes a table.
fn supports(nft: &mut Nftables, table: &Table) -> bool {
    let hooked = table.chains.iter().filter(|chain| chain.base.is_some()).take(1);
    let chains = hooked.map(|chain| Chain { rules: Vec::new(), ..chain.clone() }).collect();
    let probe =
        Table { family: table.family, name: format!("{TABLE}-probe").into(), sets: Vec::new(), chains };
    let mut batch = Batch::default();
    batch.add_table(probe.family, &probe.name, 0);
    batch.fill_table(&probe);
    batch.delete_table(probe.family, &probe.name);
    let errno = nft.commit(&batch).map_err(first_error).err().map(|refused| refused.errno);
    !matches!(errno, Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::ENOENT))
}

fn in_table() -> Attributes {
    Attributes::default().text(NFTA_TABLE_NAME, TABLE)
}

fn if_ours(body: &[u8]) -> Option<()> {
    elements::is_ours(body).then_some(())
}

/// Returns the attributes of a message whose types are in `wanted`.
fn select_attributes(body: &[u8], wanted: &[u16]) -> Vec<(u16, Vec<u8>)> {
    let wanted = wire::attributes(body).filter(|(kind, _)| wanted.contains(kind));
    wanted.map(|(kind, value)| (kind, value.to_vec())).collect()
}

fn writes_ruleset(step: &Step) -> bool {
    written_ruleset(step).is_some()
}

fn written_ruleset(step: &Step) -> Option<&tartan_dataplane::Ruleset> {
    match step {
        Step::Create { row: Row::Ruleset(row) } | Step::Change { to: Row::Ruleset(row), .. } => Some(row),
        _ => None,
    }
}

/// Returns the set element that a step changes, with true if the step adds it and false if the step removes it.
fn element_of(step: &Step) -> Option<(bool, &Element)> {
    match step {
        Step::Create { row: Row::Element(element) } | Step::Change { to: Row::Element(element), .. } => {
            Some((true, element))
        }
        Step::Remove { row: Row::Element(element) } => Some((false, element)),
        _ => None,
    }
}

/// Treats the removal of an object that does not exist as a success.
fn ignore_missing_on_remove(result: StepResult, step: &Step) -> StepResult {
    match result {
        Err(StepError::NoRuleset) if matches!(step, Step::Remove { .. }) => Ok(()),
        result => result,
    }
}

fn step_error(refused: Refused) -> StepError {
    match refused.errno {
        libc::ENOENT => StepError::NoRuleset,
        errno => StepError::Kernel { errno, text: refused.text },
    }
}

/// Returns the first error of a rejected batch.
pub(super) fn first_error(refused: Vec<(usize, Refused)>) -> Refused {
    refused.into_iter().next().map_or_else(|| Refused::from_errno(libc::EIO), |(_, reason)| reason)
}

/// Returns true if an error means that the existing tables conflict with the desired ones, so that recreating them may
/// help. Other errors are transient, or mean that another process owns the tables.
pub(super) fn is_table_conflict(errno: i32) -> bool {
    matches!(errno, libc::EEXIST | libc::EINVAL | libc::EOPNOTSUPP | libc::ENOENT | libc::EBUSY)
}

fn ruleset_error(refused: Refused) -> StepError {
    table_error(TABLE, refused)
}

/// Converts the kernel's error for a table into a message for the user.
pub(super) fn table_error(table: &str, refused: Refused) -> StepError {
    let text = match refused.errno {
        libc::EPERM => format!("another process owns table {table}: is there a second agent?"),
        libc::EBUSY => format!("another process is changing table {table} at the same time"),
        _ => format!("nftables: {}", refused.text),
    };
    StepError::Kernel { errno: refused.errno, text }
}

pub(super) fn read_error(error: &KernelError) -> Refused {
    Refused { errno: libc::EIO, text: error.to_string() }
}

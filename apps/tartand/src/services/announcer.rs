//! Runs the elections for LoadBalancer addresses in a thread, so that a busy event loop does not delay a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use tartan_decide::query::LinkAddress;
use tartan_kernel::{AddressProxy, Heard, KernelError};
use tartan_model::{Code, Family, IfName, Mac, Names, ObjectName};
use tartan_services::election::{Election, Message};
use tracing::{info, warn};

use crate::monitor::Conditions;
use crate::reply::error_chain;

const TICK: Duration = Duration::from_millis(50);
/// The interval at which the kernel's entries are read again, and at which a failure is retried.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// What the event loop and the thread exchange.
#[derive(Default)]
struct Shared {
    /// New inputs, which the thread takes.
    addresses: Option<Vec<LinkAddress>>,
    node_names: Option<BTreeMap<IpAddr, String>>,
    outcomes: BTreeMap<IpAddr, Outcome>,
    failure: Option<String>,
}

#[derive(Clone)]
struct Outcome {
    holders: Vec<String>,
    is_holder: bool,
    is_unsettled: bool,
    has_candidates: bool,
}

#[derive(Default)]
pub(super) struct Announcer {
    addresses: BTreeMap<ObjectName, Vec<LinkAddress>>,
    has_changed: bool,
    /// The thread ends when this is dropped, and leaves the kernel's entries in place.
    shared: Option<Arc<Mutex<Shared>>>,
    has_cleared: bool,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Announcer {
    pub(super) fn set_service(&mut self, name: &ObjectName, addresses: Vec<LinkAddress>) {
        let old = self.addresses.remove(name).unwrap_or_default();
        if old != addresses {
            self.has_changed = true;
        }
        if !addresses.is_empty() {
            self.addresses.insert(name.clone(), addresses);
        }
    }

    pub(super) fn links(&self) -> BTreeSet<(IfName, Family)> {
        self.addresses.values().flatten().map(|it| (it.link.clone(), Family::of(it.address))).collect()
    }

    pub(super) fn settle(
        &mut self,
        is_active: bool,
        have_nodes_changed: bool,
        node_names: impl FnOnce() -> BTreeMap<IpAddr, String>,
    ) {
        if !is_active && !self.addresses.is_empty() {
            self.addresses.clear();
            self.has_changed = true;
        }
        let is_new = self.shared.is_none();
        if self.addresses.is_empty() && is_new {
            // A previous agent may have answered for an address that no longer exists.
            if !self.has_cleared
                && let Err(error) = AddressProxy::clear()
            {
                warn!("cannot delete the proxy entries of former LoadBalancer addresses: {error}");
            }
            self.has_cleared = true;
            return;
        }
        let shared = self.shared.get_or_insert_default();
        let mut inputs = lock(shared);
        if self.has_changed || is_new {
            self.has_changed = false;
            inputs.addresses = Some(self.addresses.values().flatten().cloned().collect());
        }
        if have_nodes_changed || is_new {
            inputs.node_names = Some(node_names());
        }
        if !is_new {
            return;
        }
        let shared = Arc::downgrade(shared);
        let run = move || Elections::default().run(&shared);
        if let Err(error) = thread::Builder::new().name("announcer".into()).spawn(run) {
            inputs.failure = Some(error.to_string());
        }
    }

    pub(super) fn holders(&self, address: IpAddr) -> Option<Vec<String>> {
        lock(self.shared.as_ref()?).outcomes.get(&address).map(|outcome| outcome.holders.clone())
    }

    /// Returns the number of addresses for which this node answers.
    pub(super) fn held(&self) -> usize {
        let Some(shared) = &self.shared else { return 0 };
        lock(shared).outcomes.values().filter(|it| it.is_holder).count()
    }

    pub(super) fn conditions(&self, out: &mut Conditions) {
        let Some(shared) = self.shared.as_deref().map(lock) else { return };
        if let Some(error) = &shared.failure {
            out.add(
                Code::ServiceHostSetupFailed,
                format!("cannot answer for LoadBalancer addresses: {error}"),
            );
        }
        for (name, address) in
            self.addresses.iter().flat_map(|(name, all)| all.iter().map(move |it| (name, it.address)))
        {
            let Some(outcome) = shared.outcomes.get(&address).filter(|outcome| outcome.is_unsettled) else {
                continue;
            };
            let subject = format!("the address {address} of Service {name}");
            if outcome.holders.len() > 1 {
                let holders = Names::of(&outcome.holders);
                out.add(Code::LoadBalancerAnsweredTwice, format!("several hosts answer for {subject}: {holders}; if one is not a node, give it another address"));
            } else if let [host] = outcome.holders.as_slice() {
                out.add(Code::LoadBalancerNotAnswered, format!("no node answers for {subject}, because the host {host} has it; remove that address from the IPPool, and apply the Service again"));
            } else if outcome.has_candidates {
                out.add(Code::LoadBalancerNotAnswered, format!("nobody answers for {subject}; check this node's link, and the agents of the other nodes"));
            } else {
                out.add(Code::LoadBalancerNotAnswered, format!("nobody answers for {subject}, because every node is excluded from load balancing or lacks a ready endpoint"));
            }
        }
    }
}

/// The state of the thread.
#[derive(Default)]
struct Elections {
    addresses: BTreeMap<IpAddr, LinkAddress>,
    node_names: BTreeMap<IpAddr, String>,
    /// The address of the node that each MAC address belongs to.
    nodes: BTreeMap<Mac, IpAddr>,
    elections: BTreeMap<IpAddr, Election>,
    link: Option<(IfName, AddressProxy)>,
    /// The addresses for which the kernel answers.
    held: BTreeSet<IpAddr>,
    refresh_at: Duration,
}

impl Elections {
    fn run(mut self, shared: &Weak<Mutex<Shared>>) {
        let start = Instant::now();
        let mut failure = None;
        while let Some(shared) = shared.upgrade() {
            let mut inputs = lock(&shared);
            inputs.outcomes = self.outcomes(start.elapsed());
            inputs.failure = failure;
            if let Some(names) = inputs.node_names.take() {
                self.node_names = names;
            }
            if let Some(addresses) = inputs.addresses.take() {
                self.addresses = addresses.into_iter().map(|it| (it.address, it)).collect();
            }
            drop(inputs);
            drop(shared);
            failure = self.step(start).err().map(|error| error_chain(&error));
            if failure.is_some() {
                self.link = None;
                thread::sleep(REFRESH_INTERVAL);
            }
        }
    }

    fn step(&mut self, start: Instant) -> Result<(), KernelError> {
        let Some(name) = self.addresses.values().next().map(|it| it.link.clone()) else {
            self.elections.clear();
            if self.link.take().is_some() {
                AddressProxy::clear()?;
            }
            thread::sleep(TICK * 4);
            return Ok(());
        };
        let (mut proxy, has_carrier) = self.take_link(&name)?;
        let now = start.elapsed();
        if now >= self.refresh_at {
            self.held = proxy.addresses()?;
            self.refresh_at = now + REFRESH_INTERVAL;
            self.identify_holders(&mut proxy);
        }
        self.poll(&mut proxy, has_carrier, now)?;
        loop {
            let left = (now + TICK).saturating_sub(start.elapsed());
            if left.as_millis() == 0 {
                break;
            }
            for heard in proxy.receive(left) {
                self.take(heard, start.elapsed());
            }
        }
        self.link = Some((name, proxy));
        Ok(())
    }

    /// Returns the sockets for a link, and whether it has a carrier. Opens them again if the link was replaced.
    fn take_link(&mut self, name: &IfName) -> Result<(AddressProxy, bool), KernelError> {
        if let Some((open, mut proxy)) = self.link.take()
            && open == *name
            && let Some(has_carrier) = proxy.has_carrier()
        {
            return Ok((proxy, has_carrier));
        }
        let mut proxy = AddressProxy::open(name)?;
        let has_carrier = proxy.has_carrier() == Some(true);
        self.refresh_at = Duration::ZERO;
        Ok((proxy, has_carrier))
    }

    /// Looks for unknown holders in the kernel's neighbor table.
    fn identify_holders(&mut self, proxy: &mut AddressProxy) {
        let mut holders = self.elections.values().flat_map(Election::other_holders);
        if holders.all(|mac| self.nodes.contains_key(&mac)) {
            return;
        }
        for (address, mac) in proxy.neighbors() {
            if self.node_names.contains_key(&address) {
                self.nodes.insert(mac, address);
            }
        }
    }

    fn poll(
        &mut self,
        proxy: &mut AddressProxy,
        has_carrier: bool,
        now: Duration,
    ) -> Result<(), KernelError> {
        self.elections.retain(|address, _| self.addresses.contains_key(address));
        for address in self.held.extract_if(.., |address| !self.addresses.contains_key(address)) {
            proxy.set(address, false)?;
        }
        for LinkAddress { address, own, ballot, .. } in self.addresses.values() {
            let was_holder = self.held.contains(address);
            let election = self
                .elections
                .entry(*address)
                .or_insert_with(|| Election::new(ballot.clone(), was_holder, now));
            if election.ballot != *ballot {
                election.ballot = ballot.clone();
            }
            election.addresses = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX);
            let messages = election.poll(has_carrier, now);
            if election.is_holder() != was_holder {
                proxy.set(*address, !was_holder)?;
                if was_holder {
                    info!("this node no longer answers for the LoadBalancer address {address}");
                    self.held.remove(address);
                } else {
                    info!("this node answers for the LoadBalancer address {address}");
                    self.held.insert(*address);
                }
            }
            for message in messages {
                match message {
                    Message::Ask(host) => proxy.ask(*address, own.address(), host),
                    Message::Announce => proxy.announce(*address),
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, heard: Heard, now: Duration) {
        match heard {
            Heard::Question { address, sender, mac } => {
                if self.elections.contains_key(&address)
                    && self.node_names.contains_key(&sender)
                    && self.nodes.get(&mac) != Some(&sender)
                {
                    self.nodes.retain(|_, other| *other != sender);
                    self.nodes.insert(mac, sender);
                }
            }
            Heard::Answer { address, mac } => {
                let node = self.nodes.get(&mac).and_then(|address| self.node_names.get(address));
                if let Some(election) = self.elections.get_mut(&address) {
                    election.heard(mac, node.map(String::as_str), now);
                }
            }
        }
    }

    fn outcomes(&self, now: Duration) -> BTreeMap<IpAddr, Outcome> {
        let name = |mac: Mac| {
            self.nodes
                .get(&mac)
                .and_then(|it| self.node_names.get(it))
                .cloned()
                .unwrap_or_else(|| mac.to_string())
        };
        let mut outcomes = BTreeMap::new();
        for (address, election) in &self.elections {
            let mut holders: Vec<String> = election.other_holders().map(name).collect();
            if election.is_holder()
                && let Some(link) = self.addresses.get(address)
                && let Some(own) = self.node_names.get(&link.own.address())
            {
                holders.push(own.clone());
            }
            let outcome = Outcome {
                holders,
                is_holder: election.is_holder(),
                is_unsettled: election.is_unsettled(now) || election.is_foreign(now),
                has_candidates: election.ballot.has_candidates(),
            };
            outcomes.insert(*address, outcome);
        }
        outcomes
    }
}

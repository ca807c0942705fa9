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
        self.has_changed |= self.addresses.remove(name).unwrap_or_default() != addresses;
        self.addresses.extend((!addresses.is_empty()).then(|| (name.clone(), addresses)));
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
        if !is_active {
            self.has_changed |= !std::mem::take(&mut self.addresses).is_empty();
        }
        let is_new = self.shared.is_none();
        if self.addresses.is_empty() && is_new {
            // A previous agent may have answered for an address that no longer exists.
            if !std::mem::replace(&mut self.has_cleared, true)
                && let Err(error) = AddressProxy::clear()
            {
                warn!("cannot delete the proxy entries of former LoadBalancer addresses: {error}");
            }
            return;
        }
        let shared = self.shared.get_or_insert_default();
        let mut inputs = lock(shared);
        if std::mem::take(&mut self.has_changed) || is_new {
            inputs.addresses = Some(self.addresses.values().flatten().cloned().collect());
        }
        if have_nodes_changed || is_new {
            inputs.node_names = Some(node_names());
        }
        let shared = Arc::downgrade(shared);
        if is_new
            && let Err(error) = thread::Builder::new()
                .name("announcer".into())
                .spawn(move || Elections::default().run(&shared))
        {
            inputs.failure = Some(error.to_string());
        }
    }

    pub(super) fn holders(&self, address: IpAddr) -> Option<Vec<String>> {
        lock(self.shared.as_ref()?).outcomes.get(&address).map(|outcome| outcome.holders.clone())
    }

    /// Returns the number of addresses for which this node answers.
    pub(super) fn held(&self) -> usize {
        self.shared
            .as_ref()
            .map_or(0, |shared| lock(shared).outcomes.values().filter(|it| it.is_holder).count())
    }

    pub(super) fn conditions(&self, out: &mut Conditions) {
        let Some(shared) = self.shared.as_deref().map(lock) else { return };
        out.add_each(
            Code::ServiceHostSetupFailed,
            shared.failure.iter().map(|error| format!("cannot answer for LoadBalancer addresses: {error}")),
        );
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
        let (start, mut failure) = (Instant::now(), None);
        while let Some(shared) = shared.upgrade() {
            let mut inputs = lock(&shared);
            (inputs.outcomes, inputs.failure) = (self.outcomes(start.elapsed()), failure);
            self.node_names = inputs.node_names.take().unwrap_or(self.node_names);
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
        let Some(name) = self.addresses.values().next().map(|it| &it.link) else {
            self.elections.clear();
            self.link.take().map(|_| AddressProxy::clear()).transpose()?;
            thread::sleep(TICK * 4);
            return Ok(());
        };
        let mut link = self.link.take().filter(|(open, _)| open == name).map(|(_, proxy)| proxy);
        let has_carrier = link.as_mut().and_then(AddressProxy::has_carrier);
        let (mut proxy, has_carrier) = match link.zip(has_carrier) {
            Some(open) => open,
            None => {
                let mut proxy = AddressProxy::open(name)?;
                let has_carrier = proxy.has_carrier() == Some(true);
                self.refresh_at = Duration::ZERO;
                (proxy, has_carrier)
            }
        };
        let (name, now) = (name.clone(), start.elapsed());
        if now >= self.refresh_at {
            (self.held, self.refresh_at) = (proxy.addresses()?, now + REFRESH_INTERVAL);
            if self
                .elections
                .values()
                .flat_map(Election::other_holders)
                .any(|mac| !self.nodes.contains_key(&mac))
            {
                let nodes = proxy
                    .neighbors()
                    .into_iter()
                    .filter(|(address, _)| self.node_names.contains_key(address));
                self.nodes.extend(nodes.map(|(address, mac)| (mac, address)));
            }
        }
        self.poll(&mut proxy, has_carrier, now)?;
        while let Some(left) = (now + TICK).checked_sub(start.elapsed()).filter(|left| left.as_millis() > 0) {
            proxy.receive(left).into_iter().for_each(|heard| self.take(heard, start.elapsed()));
        }
        self.link = Some((name, proxy));
        Ok(())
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
                info!(
                    "this node {} for the LoadBalancer address {address}",
                    if was_holder { "no longer answers" } else { "answers" }
                );
                self.held.remove(address);
                self.held.extend((!was_holder).then_some(*address));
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
                self.elections
                    .entry(address)
                    .and_modify(|election| election.heard(mac, node.map(String::as_str), now));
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
        let outcome = |(address, election): (&IpAddr, &Election)| {
            let own = self.addresses.get(address).and_then(|it| self.node_names.get(&it.own.address()));
            let holders = election
                .other_holders()
                .map(name)
                .chain(own.filter(|_| election.is_holder()).cloned())
                .collect();
            let (is_unsettled, has_candidates) =
                (election.is_unsettled(now) || election.is_foreign(now), election.ballot.has_candidates());
            (*address, Outcome { holders, is_holder: election.is_holder(), is_unsettled, has_candidates })
        };
        self.elections.iter().map(outcome).collect()
    }
}

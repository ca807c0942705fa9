//! A pod's interface from its beginning to its end: the addresses and routes that it is given, and what is free again after it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Cidr, Container, Endpoint, Family, NetworkName, Runtime};
use tartan_objects::label::texts;
use tartan_objects::network::Network;

use crate::fact::dirty;
use crate::request::Candidates;
use crate::segment::Claimed;
use crate::{Attach, Attached, Effects, Loan, Phase, Record, Refused, Scope, World};

impl World {
    pub(crate) fn attach(&mut self, mut attach: Attach) -> Result<Effects, Refused> {
        if self.endpoints.contains_key(&attach.key) {
            return Err(Refused::Exists { key: attach.key });
        }
        let network = self.served(&attach.network)?;
        let candidates = self.candidates(network, &attach.address_request())?;
        let families: Vec<Family> = candidates.keys().copied().collect();
        let takes_over = self.takes_over(&attach);
        if !takes_over {
            self.leave_host_ports(&mut attach);
        }
        self.check_host_ports(&attach)?;
        let (attachment, is_segment) = (network.attachment, network.is_segment());
        let routes = self.routes(&attach, network, &families);
        let given = self.allocate(&attach.network, &candidates)?;
        let (addresses, blocks): (Vec<IpAddr>, Vec<Cidr>) = given.into_iter().unzip();
        let since_ms = match is_segment {
            true => self.claim_time(attach.mac, &addresses, attach.since_ms),
            false => 0,
        };
        let pod = self.pod_here(&attach.pod, attach.uid.as_deref()).filter(|_| self.reports_own_pods);
        // Kept with the interface, which may outlive the Pod object.
        let labels = pod.map_or(attach.labels, |pod| texts(&pod.labels));
        let has_host_ports = !attach.host_ports.is_empty();
        let endpoint = Endpoint {
            key: attach.key.clone(),
            pod: attach.pod,
            network: attach.network.clone(),
            list: attach.list,
            attachment,
            addresses,
            blocks,
            routes,
            mac: attach.mac,
            link: attach.link,
            netns: attach.netns,
            labels,
            uid: attach.uid,
            host_ports: attach.host_ports,
            bandwidth: attach.bandwidth,
            container: attach.container,
            inside: None,
            since_ms,
        };
        self.endpoints
            .insert(attach.key.clone(), Attached { endpoint: endpoint.clone(), phase: Phase::Adding });
        let mut learned = dirty([Scope::Endpoint(attach.key.clone())]);
        learned.dirty.extend(self.move_station(self.this, None, Some(Claimed::own(&endpoint))));
        learned.dirty.extend(self.recompute_own_endpoint(&attach.key));
        learned.dirty.insert(Scope::Network(attach.network.clone()));
        if self.has_other(&attach.network) {
            learned.dirty.extend(self.concerned(&attach.network));
        }
        learned.dirty.extend(has_host_ports.then_some(Scope::Node));
        learned.records.push(Record::Adding(endpoint));
        if takes_over && has_host_ports {
            self.take_host_ports(&attach.key, &mut learned);
        }
        Ok(learned)
    }

    pub(crate) fn added(&mut self, key: &AttachmentKey) -> Effects {
        match self.endpoints.get_mut(key).filter(|attached| attached.phase == Phase::Adding) {
            Some(attached) => {
                attached.phase = Phase::Wanted;
                Effects { records: vec![Record::Endpoint(attached.endpoint.clone())], ..Effects::default() }
            }
            None => Effects::default(),
        }
    }

    pub(crate) fn restore(&mut self, endpoint: Endpoint) -> Effects {
        for (address, block) in endpoint.addresses.iter().zip(&endpoint.blocks) {
            // A record twice would be the same record: the key is the same.
            let _ = self.addresses_of(&endpoint.network, *block).claim(*address);
            // After a DEL that could not be recorded it rests already, and would be given again.
            self.resting.remove(&(endpoint.network.clone(), *block, *address));
        }
        let mut scopes: Vec<Scope> = self.concerned(&endpoint.network).collect();
        let (key, claimed) = (endpoint.key.clone(), Claimed::own(&endpoint));
        scopes.push(Scope::Endpoint(key.clone()));
        scopes.extend((!endpoint.host_ports.is_empty()).then_some(Scope::Node));
        let before = self.endpoints.insert(key.clone(), Attached { endpoint, phase: Phase::Wanted });
        scopes.extend(self.move_station(self.this, before.as_ref().and_then(claimed_by), Some(claimed)));
        scopes.extend(self.recompute_own_endpoint(&key));
        dirty(scopes)
    }

    pub(crate) fn detach(&mut self, key: AttachmentKey) -> Effects {
        let Some(attached) = self.endpoints.get_mut(&key) else { return Effects::default() };
        let claimed = claimed_by(attached);
        attached.phase = Phase::Leaving;
        let mut learned = dirty([Scope::Endpoint(key)]);
        learned.dirty.extend(self.move_station(self.this, claimed, None));
        learned
    }

    pub(crate) fn shut(&mut self, key: AttachmentKey) -> Effects {
        let Some(attached) = self.endpoints.remove(&key) else { return Effects::default() };
        let mut learned = dirty([Scope::Endpoint(key.clone())]);
        learned.dirty.extend(self.move_station(self.this, claimed_by(&attached), None));
        let endpoint = attached.endpoint;
        learned.dirty.extend(self.recompute_own_endpoint(&key));
        learned.dirty.extend(self.concerned(&endpoint.network));
        learned.dirty.extend((!endpoint.host_ports.is_empty()).then_some(Scope::Node));
        learned.records.push(Record::EndpointGone(key));
        for (address, block) in endpoint.addresses.iter().zip(&endpoint.blocks) {
            learned.records.extend(self.release((endpoint.network.clone(), *block, *address)));
        }
        learned
    }

    /// Whether an interface gets the default route and the ports of the node even if others of its container have them.
    fn takes_over(&self, attach: &Attach) -> bool {
        let is_again = || self.others_of(&attach.key).any(|other| other.network == attach.network);
        is_first_of_podman(&attach.key, attach.container.as_ref()) == Some(true) && !is_again()
    }

    /// The other interfaces of a container.
    fn others_of<'a>(&'a self, key: &'a AttachmentKey) -> impl Iterator<Item = &'a Endpoint> {
        let endpoints = self.endpoints.values().map(|attached| &attached.endpoint);
        endpoints.filter(move |other| other.key.container == key.container && other.key != *key)
    }

    /// Ports of the node lead to a container's first interface. Runtimes ask for them with each.
    fn leave_host_ports(&self, attach: &mut Attach) {
        let Attach { key, host_ports, .. } = attach;
        for other in self.others_of(key) {
            host_ports.retain(|port| !other.host_ports.iter().any(|taken| taken.overlaps(port)));
        }
    }

    /// Has the ports of the node lead to no other interface of a container than this one.
    fn take_host_ports(&mut self, key: &AttachmentKey, learned: &mut Effects) {
        let others: Vec<AttachmentKey> = self.others_of(key).map(|other| other.key.clone()).collect();
        for other in others {
            let Effects { dirty, records } = self.change_endpoint(other, |other| other.host_ports.clear());
            learned.dirty.extend(dirty);
            learned.records.extend(records);
        }
    }

    /// A port has one pod, also while that one is on its way out: the kernel may still send it packets.
    fn check_host_ports(&self, attach: &Attach) -> Result<(), Refused> {
        let others = self.endpoints.values().map(|attached| &attached.endpoint);
        let others = others.filter(|other| other.key.container != attach.key.container);
        let taken = others.flat_map(|other| other.host_ports.iter().map(move |port| (port, &other.pod)));
        let mut taken = taken.filter(|(taken, _)| attach.host_ports.iter().any(|port| port.overlaps(taken)));
        match taken.next() {
            Some((port, pod)) => Err(Refused::HostPortTaken { port: *port, pod: pod.clone() }),
            None => Ok(()),
        }
    }

    /// Everything, where the pod has no default route yet; a further interface leads to its network's pools only, and
    /// to nothing that another interface in the same network leads to. A container of Docker may also be in a network of Docker's
    /// own, which then has the default route, and one of podman may get its `eth0` later: then its first interface leads to the
    /// pools, too.
    fn routes(&self, attach: &Attach, network: &Network, families: &[Family]) -> Vec<Cidr> {
        let again = self.others_of(&attach.key).any(|other| other.network == attach.network);
        let leads_everywhere = |family: &Family| {
            self.others_of(&attach.key).any(|other| other.routes.contains(&Cidr::everything(*family)))
        };
        let takes_over = self.takes_over(attach);
        // Nobody can look into a namespace that is yet to be made.
        let has_default = |family: &Family| match attach.netns.is_unmade() {
            true => leads_everywhere(family),
            false => attach.default_routes.contains(family) && !takes_over,
        };
        let is_behind = attach.netns.is_unmade()
            || is_first_of_podman(&attach.key, attach.container.as_ref()) == Some(false);
        let pools = |family: Family| {
            network.ranges().filter(|pool| !again && pool.family() == family).collect::<Vec<_>>()
        };
        let of = |family: &Family| {
            let default = (!has_default(family)).then(|| Cidr::everything(*family));
            let needs_pools = default.is_none() || is_behind;
            let pools = if needs_pools { pools(*family) } else { Vec::new() };
            default.into_iter().chain(pools)
        };
        families.iter().flat_map(of).collect()
    }

    /// An address of each family from this node's own blocks, or none at all.
    fn allocate(
        &mut self,
        network: &NetworkName,
        candidates: &BTreeMap<Family, Candidates>,
    ) -> Result<Vec<(IpAddr, Cidr)>, Refused> {
        let mut given = Vec::new();
        for (family, candidates) in candidates {
            match self.allocate_from(network, *family, candidates) {
                Ok(address) => given.push(address),
                Err(refused) => {
                    for (address, block) in given {
                        let taken = (network.clone(), block, address);
                        if !self.resting.contains(&taken) {
                            self.free(taken);
                        }
                    }
                    return Err(refused);
                }
            }
        }
        for (address, block) in &given {
            self.resting.remove(&(network.clone(), *block, *address));
            self.borrowed.remove(&Loan { network: network.clone(), address: *address });
        }
        Ok(given)
    }

    /// An address of one family.
    pub(crate) fn allocate_from(
        &mut self,
        network: &NetworkName,
        family: Family,
        candidates: &Candidates,
    ) -> Result<(IpAddr, Cidr), Refused> {
        match candidates {
            Candidates::Address(address) => self.claim(network, *address),
            Candidates::Pools(_) => self.allocate_one(network, family, candidates),
        }
    }

    fn allocate_one(
        &mut self,
        network: &NetworkName,
        family: Family,
        candidates: &Candidates,
    ) -> Result<(IpAddr, Cidr), Refused> {
        let mut blocks = self.usable_blocks(network, family);
        blocks.retain(|block| candidates.include(block));
        let reserved = self.reserved_ranges(network).to_vec();
        let avoided = Cidr::aggregate(reserved.iter().copied().chain(self.running_addresses()));
        for kept in [avoided, reserved] {
            for block in &blocks {
                if let Some(address) = self.addresses_of(network, *block).allocate(&kept) {
                    return Ok((address, *block));
                }
            }
        }
        Err(Refused::NoAddress { network: network.clone(), family, reason: None })
    }

    fn claim(&mut self, network: &NetworkName, address: IpAddr) -> Result<(IpAddr, Cidr), Refused> {
        let spec = self.served(network)?;
        let held = self.usable_blocks(network, Family::of(address));
        let own = held.into_iter().find(|block| block.contains(address));
        let block = own.or_else(|| self.borrowed_block(spec, address));
        let Some(block) = block else { return Err(self.not_held(spec, address)) };
        // One that rests counts as used.
        if !self.resting.contains(&(network.clone(), block, address)) {
            self.addresses_of(network, block).claim(address).map_err(Refused::NotFree)?;
        }
        Ok((address, block))
    }
}

/// What a pod's interface on this node claims; None once it leaves, as the pod may be on another node by then.
fn claimed_by(attached: &Attached) -> Option<Claimed> {
    (attached.phase != Phase::Leaving).then(|| Claimed::own(&attached.endpoint))
}

/// Whether an interface is the first one of a container of podman; None of other runtimes. podman sets up the networks of a
/// container in any order, another one at each start. What stays are the names of the interfaces: people choose them
/// (`interface_name`), or podman counts from `eth0` on.
pub(crate) fn is_first_of_podman(key: &AttachmentKey, container: Option<&Container>) -> Option<bool> {
    let is_of_podman = container.is_some_and(|container| container.runtime == Runtime::Podman);
    is_of_podman.then(|| key.interface.as_str() == "eth0")
}

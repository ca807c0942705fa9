//! Chooses cluster addresses and node ports outside Kubernetes.
//!
//! A mesh has no consensus, so every node computes the same result from the same Services. If a Service requests no specific
//! address or port, the hash of its name selects one. The older Service wins a collision.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Cidr, Family, ObjectName};
use tartan_objects::policy::Protocol;
use thiserror::Error;

use crate::Service;

/// The ports from which node ports are chosen, as in Kubernetes. A Service may request any other port.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// The address space of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Space {
    /// The ranges from which cluster addresses are chosen.
    pub ranges: Vec<Cidr>,
    /// The addresses of pods and nodes.
    pub occupied: Vec<Cidr>,
    /// The families in which pods have addresses.
    pub families: Vec<Family>,
}

/// The reason why a Service lacks an address or a node port.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Problem {
    #[error("clusterIP {0} belongs to Service {1}; choose another address, or omit it")]
    AddressTaken(IpAddr, ObjectName),
    #[error("clusterIP {0} is a node's address, or in a pool for pods; choose another address, or omit it")]
    AddressOccupied(IpAddr),
    #[error("node port {0} belongs to Service {1}; choose another port")]
    PortTaken(u16, ObjectName),
    #[error("no {0} address is free; add a range to spec.serviceRanges of the ClusterNetwork")]
    NoAddress(Family),
    #[error("ipFamilies has {0}, but the network has no {0} pool")]
    NoFamily(Family),
    #[error("no node port is free; choose one outside 30000-32767")]
    NoPort,
}

#[derive(Default)]
struct Assigned {
    addresses: BTreeMap<IpAddr, ObjectName>,
    ports: BTreeMap<(Protocol, u16), ObjectName>,
}

/// Assigns addresses and node ports to Services, and returns the problems found. A requested address or port is removed if an
/// older Service already has it.
pub fn assign(space: &Space, services: &mut [Service]) -> Vec<(ObjectName, Problem)> {
    services.sort_by(|one, other| (&one.created, &one.name).cmp(&(&other.created, &other.name)));
    let (mut assigned, mut problems) = (Assigned::default(), Vec::new());
    for service in services.iter_mut().filter(|service| !service.spec.is_headless()) {
        let found = [assigned.add_addresses(space, service), assigned.add_ports(service)].concat();
        problems.extend(found.into_iter().map(|problem| (service.name.clone(), problem)));
    }
    problems
}

impl Assigned {
    fn add_addresses(&mut self, space: &Space, service: &mut Service) -> Vec<Problem> {
        let requested = std::mem::take(&mut service.spec.addresses);
        let mut families = service.spec.families();
        let is_open = families.is_empty() && requested.is_empty();
        families.extend(
            requested.iter().copied().map(Family::of).filter(|it| !service.spec.families().contains(it)),
        );
        let more: &[Family] = match service.spec.ip_family_policy.as_deref() {
            Some("SingleStack") => space.families.get(..usize::from(is_open)).unwrap_or_default(),
            Some("RequireDualStack") => &Family::ALL,
            None if !is_open => &[],
            _ => &space.families,
        };
        let missing: Vec<Family> = more.iter().copied().filter(|family| !families.contains(family)).collect();
        let mut problems = Vec::new();
        for family in families.into_iter().chain(missing) {
            let chosen = match requested.iter().find(|address| Family::of(**address) == family) {
                Some(address) if space.is_occupied(*address) => Err(Problem::AddressOccupied(*address)),
                Some(address) => match self.addresses.get(address) {
                    Some(owner) => Err(Problem::AddressTaken(*address, owner.clone())),
                    None => Ok(*address),
                },
                None if !space.families.contains(&family) => Err(Problem::NoFamily(family)),
                None => self.free_address(space, &service.name, family).ok_or(Problem::NoAddress(family)),
            };
            match chosen {
                Ok(address) => {
                    self.addresses.insert(address, service.name.clone());
                    service.spec.addresses.push(address);
                }
                Err(problem) => problems.push(problem),
            }
        }
        problems
    }

    fn free_address(&self, space: &Space, name: &ObjectName, family: Family) -> Option<IpAddr> {
        let hash = u128::from(stable_hash(&[name.to_string().as_bytes()]));
        let in_range = |range: &Cidr| {
            let attempts = range.size().min((self.addresses.len() + space.occupied.len() + 3) as u128);
            let mut candidates =
                (0..attempts).filter_map(|attempt| range.nth((hash + attempt) % range.size()));
            // Some clients treat the first and last address of a range as its network and broadcast address.
            let is_edge =
                |address: &IpAddr| range.size() > 2 && [range.first(), range.last()].contains(address);
            candidates.find(|it| !is_edge(it) && !self.addresses.contains_key(it) && !space.is_occupied(*it))
        };
        space.ranges.iter().filter(|range| range.family() == family).find_map(in_range)
    }

    fn add_ports(&mut self, service: &mut Service) -> Vec<Problem> {
        let (name, needs_ports, mut problems) = (&service.name, service.spec.needs_node_ports(), Vec::new());
        for port in &mut service.spec.ports {
            if let Some(owner) = self.ports.get(&(port.protocol, port.node_port)) {
                problems.push(Problem::PortTaken(std::mem::take(&mut port.node_port), owner.clone()));
            } else if port.node_port == 0 && needs_ports {
                let first = stable_hash(&[name.to_string().as_bytes(), &port.port.to_be_bytes()]) as usize;
                let mut candidates = NODE_PORTS.cycle().skip(first % NODE_PORTS.len()).take(NODE_PORTS.len());
                port.node_port =
                    candidates.find(|it| !self.ports.contains_key(&(port.protocol, *it))).unwrap_or(0);
                problems.extend((port.node_port == 0).then_some(Problem::NoPort));
            }
            self.ports.extend((port.node_port != 0).then(|| ((port.protocol, port.node_port), name.clone())));
        }
        problems
    }
}

impl Space {
    fn is_occupied(&self, address: IpAddr) -> bool {
        self.occupied.iter().any(|range| range.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;

    fn service(name: &str, created: &str, spec: Value) -> Service {
        Service::new(
            format!("default/{name}").parse().unwrap(),
            created.into(),
            serde_json::from_value(spec).unwrap(),
        )
    }

    fn space(ipv4: &str) -> Space {
        let ranges = vec![ipv4.parse().unwrap(), "fd00::/112".parse().unwrap()];
        Space { ranges, occupied: vec!["10.244.0.0/16".parse().unwrap()], families: Family::ALL.into() }
    }

    #[test]
    fn newer_services_never_change_the_addresses_of_older_ones() {
        let all = || {
            (0..7).map(|number| {
                service(&format!("s{number}"), &number.to_string(), json!({"ipFamilies": ["IPv4"]}))
            })
        };
        let (mut few, mut many): (Vec<Service>, Vec<Service>) =
            (all().take(3).collect(), all().rev().collect());
        assert_eq!(assign(&space("10.96.0.0/29"), &mut few), []);
        let problems = assign(&space("10.96.0.0/29"), &mut many);
        assert_eq!(problems, [("default/s6".parse().unwrap(), Problem::NoAddress(Family::Ipv4))]);
        assert_eq!(few, many[..3]);
        assert_eq!(many.iter().flat_map(|it| &it.spec.addresses).collect::<BTreeSet<_>>().len(), 6);
    }

    #[test]
    fn requests_are_honored_unless_they_are_taken() {
        let wanted = json!({"type": "NodePort", "clusterIP": "10.96.0.7", "ports": [{"port": 80, "nodePort": 8080}, {"port": 81}]});
        let mut all = [
            service("b", "1", wanted.clone()),
            service("a", "2", wanted),
            service("c", "3", json!({"clusterIP": "10.244.0.7"})),
            service("d", "4", json!({})),
            service("e", "5", json!({"clusterIP": "None"})),
            service("f", "6", json!({"ipFamilyPolicy": "SingleStack"})),
        ];
        let problems: Vec<Problem> =
            assign(&space("10.96.0.0/16"), &mut all).into_iter().map(|(_, it)| it).collect();
        assert!(matches!(
            problems[..],
            [Problem::AddressTaken(..), Problem::PortTaken(8080, _), Problem::AddressOccupied(_)]
        ));
        assert_eq!(all.each_ref().map(|it| it.spec.addresses.len()), [1, 0, 0, 2, 0, 1]);
        assert!(
            all[0].spec.ports[0].node_port == 8080 && NODE_PORTS.contains(&all[0].spec.ports[1].node_port)
        );
    }
}

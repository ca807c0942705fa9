//! Chooses the addresses of Services of type LoadBalancer. The Services' status is the only record of assigned
//! addresses, so deleting a Service releases its address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, ObjectName};
use tartan_objects::calico::{AssignmentMode, IpPoolSpec};
use thiserror::Error;

use crate::Service;

/// The `loadBalancerClass` of the Services that ask for an address from an IPPool.
const CLASS: &str = "calico";
/// Calico's annotations that request addresses or pools, as JSON lists.
pub const ADDRESSES: &str = "projectcalico.org/loadBalancerIPs";
pub const POOLS: [(Family, &str); 2] =
    [(Family::Ipv4, "projectcalico.org/ipv4pools"), (Family::Ipv6, "projectcalico.org/ipv6pools")];

/// The objects that decide which addresses Services get.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// All IPPools, by name.
    pub pools: BTreeMap<String, IpPoolSpec>,
    /// The ranges of each IPReservation. A Service gets a reserved address only if it requests that exact address.
    pub reserved: BTreeMap<String, Vec<Cidr>>,
    /// The pools of each ClusterNetwork.
    pub networks: BTreeMap<String, Vec<Cidr>>,
    /// The addresses of nodes that lie in a pool for load balancers.
    pub node_addresses: BTreeSet<IpAddr>,
    /// True if only Services with the [`CLASS`], a Calico annotation or `spec.loadBalancerIP` get an address.
    pub only_on_request: bool,
    /// Outside Kubernetes, the Services that are about to be stored. No address is chosen for other Services, because an
    /// address that is not stored could change later.
    pub being_stored: Option<BTreeSet<ObjectName>>,
}

/// The reason why a Service lacks an address.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Problem {
    #[error("the annotation {0} is not a JSON list of strings")]
    BadAnnotation(&'static str),
    #[error("{0:?} is not an IP address")]
    BadAddress(String),
    #[error("the requested address {0} is not of the Service's ipFamilies, or is the second of its family")]
    WrongFamily(IpAddr),
    #[error("the requested address {0} is in no enabled IPPool with allowedUses: [LoadBalancer]")]
    NotInPool(IpAddr),
    #[error("the requested address {0} is in use")]
    InUse(IpAddr),
    #[error("{0:?} is not an enabled {1} IPPool with allowedUses: [LoadBalancer]")]
    UnknownPool(String, Family),
    #[error("no {0} IPPool with allowedUses: [LoadBalancer] is available to this Service; create one")]
    NoPool(Family),
    #[error("the {0} IPPools for this Service have no free address; add a pool")]
    Exhausted(Family),
    #[error("it has no {0} LoadBalancer address yet; apply the Service again")]
    NotStored(Family),
}

/// The desired addresses of one Service.
pub struct Assignment<'a> {
    pub service: &'a Service,
    pub addresses: BTreeMap<Family, IpAddr>,
    pub problems: Vec<Problem>,
}

/// What a Service requests for one address family.
enum Request {
    Address(IpAddr),
    Pools(Vec<String>),
    Any,
}

impl Settings {
    /// Returns true if some IPPool is for load balancers.
    pub fn has_pools(&self) -> bool {
        self.ranges().next().is_some()
    }

    /// Returns true if an address is in a pool for load balancers.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges().any(|(_, range, _)| range.contains(address))
    }

    /// Returns true if [`plan`] needs the labels of namespaces.
    pub fn selects_namespaces(&self) -> bool {
        self.ranges().any(|(_, _, spec)| spec.namespace_selector.is_some())
    }

    fn ranges(&self) -> impl Iterator<Item = (&String, Cidr, &IpPoolSpec)> {
        self.pools.iter().filter_map(|(name, spec)| Some((name, spec.load_balancer_range()?, spec)))
    }

    fn enabled(&self, family: Family) -> impl Iterator<Item = (&String, Cidr, &IpPoolSpec)> {
        self.ranges().filter(move |(_, range, spec)| range.family() == family && !spec.disabled)
    }

    /// Returns the addresses of pods and nodes. Assigning one of them to a Service would hijack its traffic.
    fn occupied(&self) -> impl Iterator<Item = Cidr> {
        let pools = self.pools.values().filter(|spec| spec.is_for_pods() && !spec.disabled);
        let of_pods = pools.filter_map(|spec| spec.cidr).chain(self.networks.values().flatten().copied());
        of_pods.chain(self.node_addresses.iter().copied().map(Cidr::host))
    }

    /// Returns true if the addresses of a Service come from the IPPools.
    fn manages(&self, service: &Service) -> bool {
        let mut keys = POOLS.map(|(_, key)| key).into_iter().chain([ADDRESSES]);
        let asks = keys.any(|key| service.annotation(key).is_some());
        let is_wanted = !self.only_on_request || requested_address(service).is_some();
        // An address outside the pools means that another controller, such as a cloud provider's, was faster.
        let is_foreign = |ingress: Option<IpAddr>| {
            self.being_stored.is_none() && ingress.is_none_or(|it| !self.contains(it))
        };
        service.spec.is_load_balancer()
            && match service.spec.load_balancer_class.as_deref() {
                Some(class) => class == CLASS,
                None => asks || is_wanted && !service.ingress.iter().map(|it| it.address).any(is_foreign),
            }
    }

    /// Returns the ranges to choose from if a Service requests no specific address. `labels` are its namespace's.
    fn candidates(
        &self,
        request: &Request,
        family: Family,
        labels: &BTreeMap<String, String>,
    ) -> Result<Vec<Cidr>, Problem> {
        if let Request::Pools(names) = request {
            let named = |text: &String| {
                let found = self
                    .enabled(family)
                    .find(|(name, range, _)| *name == text || text.parse().ok() == Some(*range));
                found.map(|(_, range, _)| range).ok_or_else(|| Problem::UnknownPool(text.clone(), family))
            };
            return names.iter().map(named).collect();
        }
        let automatic = self.enabled(family).filter(|(_, _, spec)| {
            spec.assignment_mode != Some(AssignmentMode::Manual)
                && spec.namespace_selector.as_ref().is_none_or(|selector| selector.matches(labels))
        });
        let ranges: Vec<Cidr> = automatic.map(|(_, range, _)| range).collect();
        if ranges.is_empty() { Err(Problem::NoPool(family)) } else { Ok(ranges) }
    }

    /// Returns true if a Service's current address still satisfies its request. Disabling or deleting a pool does not
    /// revoke an address, unless the Service requests a deleted pool explicitly.
    fn still_fits(&self, request: &Request, address: IpAddr) -> bool {
        match request {
            Request::Address(wanted) => *wanted == address,
            Request::Pools(names) => {
                let is_named = |name: &String, range: Cidr| {
                    names.iter().any(|it| it == name || it.parse().ok() == Some(range))
                };
                self.ranges().any(|(name, range, _)| range.contains(address) && is_named(name, range))
            }
            Request::Any => true,
        }
    }

    fn choose(
        &self,
        request: &Request,
        family: Family,
        labels: &BTreeMap<String, String>,
        used: &BTreeSet<IpAddr>,
    ) -> Result<IpAddr, Problem> {
        if let Request::Address(address) = *request {
            if !self.enabled(family).any(|(_, range, _)| range.contains(address)) {
                return Err(Problem::NotInPool(address));
            }
            let is_used = used.contains(&address) || self.occupied().any(|range| range.contains(address));
            return if is_used { Err(Problem::InUse(address)) } else { Ok(address) };
        }
        let excluded = Cidr::aggregate(self.reserved.values().flatten().copied().chain(self.occupied()));
        let ranges = self.candidates(request, family, labels)?;
        ranges
            .into_iter()
            .find_map(|range| free_address(range, &excluded, used))
            .ok_or(Problem::Exhausted(family))
    }
}

/// Returns the lowest free address of a range. The range's first address is used last, because some clients treat it as
/// a network address.
fn free_address(range: Cidr, excluded: &[Cidr], used: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    let mut position = 1;
    while let Some(address) = range.nth(position) {
        match excluded.iter().find(|other| other.contains(address)) {
            Some(other) => match range.position(other.last()) {
                Some(last) => position = last + 1,
                None => break,
            },
            None if used.contains(&address) => position += 1,
            None => return Some(address),
        }
    }
    Some(range.first())
        .filter(|first| !used.contains(first) && !excluded.iter().any(|other| other.contains(*first)))
}

fn requested_address(service: &Service) -> Option<&str> {
    service.spec.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

fn list(service: &Service, key: &'static str) -> Result<Vec<String>, Problem> {
    service
        .annotation(key)
        .map_or(Ok(Vec::new()), |text| serde_json::from_str(text).map_err(|_| Problem::BadAnnotation(key)))
}

/// Returns what a Service requests for each of its address families.
fn requests(service: &Service) -> Result<BTreeMap<Family, Request>, Problem> {
    let families = service.families();
    let mut texts = list(service, ADDRESSES)?;
    texts.extend(requested_address(service).filter(|_| texts.is_empty()).map(str::to_owned));
    let mut requests = BTreeMap::new();
    for text in texts {
        let address: IpAddr = text.parse().map_err(|_| Problem::BadAddress(text))?;
        let family = Family::of(address);
        if !families.contains(&family) || requests.insert(family, Request::Address(address)).is_some() {
            return Err(Problem::WrongFamily(address));
        }
    }
    for (family, key) in POOLS.into_iter().filter(|(family, _)| families.contains(family)) {
        let pools = list(service, key)?;
        requests.entry(family).or_insert(if pools.is_empty() { Request::Any } else { Request::Pools(pools) });
    }
    Ok(requests)
}

/// Returns the addresses that the managed Services should have. `namespaces` has the labels of each namespace.
///
/// A Service keeps its current address while the address that it requests is unavailable. If two Services have the same
/// address, the older one keeps it.
pub fn plan<'a>(
    settings: &Settings,
    services: &'a [Service],
    namespaces: &BTreeMap<String, BTreeMap<String, String>>,
) -> Vec<Assignment<'a>> {
    let (mut managed, others): (Vec<&Service>, Vec<&Service>) =
        services.iter().partition(|it| settings.manages(it));
    managed.sort_by_key(|service| (&service.created, &service.name));
    let mut used: BTreeSet<IpAddr> = others.iter().flat_map(|service| service.addresses()).collect();
    let (mut assignments, mut open) = (Vec::new(), Vec::new());
    for (index, service) in managed.iter().copied().enumerate() {
        let mut assignment = Assignment { service, addresses: BTreeMap::new(), problems: Vec::new() };
        let families = service.families();
        for address in
            service.load_balancer_addresses().filter(|address| families.contains(&Family::of(*address)))
        {
            // Keep the address unless an older managed Service has it. Unmanaged Services do not count.
            let is_taken = || {
                assignments.iter().any(|it: &Assignment<'_>| it.addresses.values().any(|it| *it == address))
            };
            if used.insert(address) || !is_taken() {
                assignment.addresses.entry(Family::of(address)).or_insert(address);
            }
        }
        match requests(service) {
            Ok(requests) => {
                open.extend(requests.into_iter().map(|(family, request)| (index, family, request)))
            }
            Err(problem) => assignment.problems.push(problem),
        }
        assignments.push(assignment);
    }
    used.extend(managed.iter().flat_map(|service| service.addresses()));
    // Serve requests for specific addresses first, so that Services without a preference cannot take those addresses.
    open.sort_by_key(|(.., request)| !matches!(request, Request::Address(_)));
    let (no_labels, mut assigned) = (BTreeMap::new(), BTreeSet::new());
    for (index, family, request) in open {
        let Some(assignment) = assignments.get_mut(index) else { continue };
        if assignment.addresses.get(&family).is_some_and(|address| settings.still_fits(&request, *address)) {
            continue;
        }
        let labels = namespaces.get(assignment.service.namespace()).unwrap_or(&no_labels);
        // A Service may request one of its own external addresses.
        let is_own = |address: &IpAddr| {
            let holders = services.iter().filter(|it| it.addresses().contains(address));
            holders.map(|it| &it.name).eq([&assignment.service.name]) && !assigned.contains(address)
        };
        let nothing = BTreeSet::new();
        let taken =
            if matches!(&request, Request::Address(address) if is_own(address)) { &nothing } else { &used };
        let may_choose =
            settings.being_stored.as_ref().is_none_or(|all| all.contains(&assignment.service.name));
        match settings.choose(&request, family, labels, taken) {
            Ok(_) if !may_choose && !matches!(request, Request::Address(_)) => {
                assignment.problems.push(Problem::NotStored(family));
            }
            Ok(address) => {
                used.insert(address);
                assigned.insert(address);
                assignment.addresses.insert(family, address);
            }
            Err(problem) => assignment.problems.push(problem),
        }
    }
    assignments
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(pools: &Value) -> Settings {
        Settings { pools: serde_json::from_value(pools.clone()).unwrap(), ..Settings::default() }
    }

    fn two_families() -> Settings {
        let pool = |cidr: &str| json!({"cidr": cidr, "allowedUses": ["LoadBalancer"]});
        let mut manual = pool("203.0.113.0/28");
        manual["assignmentMode"] = "Manual".into();
        settings(&json!({"v4": pool("198.51.100.0/30"), "v6": pool("2001:db8::/120"), "manual": manual}))
    }

    fn service(name: &str, annotations: &Value, spec: &Value, ingress: &[&str]) -> Service {
        let mut full = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"]});
        full.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let ingress: Vec<Value> = ingress.iter().map(|ip| json!({"ip": ip})).collect();
        let metadata = json!({"name": name, "namespace": "shop", "annotations": annotations});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": full, "status": {"loadBalancer": {"ingress": ingress}}}),
        )
        .unwrap()
    }

    fn plain(name: &str, ingress: &[&str]) -> Service {
        service(name, &json!({}), &json!({}), ingress)
    }

    /// Returns `NAME ADDRESS... PROBLEM...` for each managed Service.
    fn planned(settings: &Settings, services: &[Service]) -> Vec<String> {
        let line = |it: Assignment<'_>| {
            let addresses = it.addresses.values().map(ToString::to_string);
            let parts = addresses.chain(it.problems.iter().map(|problem| format!("{problem:?}")));
            format!("{} {}", it.service.name.name, parts.collect::<Vec<_>>().join(" "))
        };
        plan(settings, services, &BTreeMap::new()).into_iter().map(line).collect()
    }

    #[test]
    fn every_address_of_a_pool_is_assigned_once() {
        let services = ["a", "b", "c", "d", "e"]
            .map(|name| plain(name, if name == "c" { &["198.51.100.1"] } else { &[] }));
        let expected =
            ["a 198.51.100.2", "b 198.51.100.3", "c 198.51.100.1", "d 198.51.100.0", "e Exhausted(Ipv4)"];
        assert_eq!(planned(&two_families(), &services), expected);
    }

    #[test]
    fn load_balancer_ip_counts_as_a_request() {
        let settings = Settings { only_on_request: true, ..two_families() };
        let services =
            [plain("a", &[]), service("b", &json!({}), &json!({"loadBalancerIP": "198.51.100.2"}), &[])];
        assert_eq!(planned(&settings, &services), ["b 198.51.100.2"]);
    }

    #[test]
    fn annotations_choose_addresses_and_pools_in_both_families() {
        let dual = json!({"ipFamilies": ["IPv6", "IPv4"]});
        let services = [
            service("a", &json!({}), &dual, &[]),
            service("b", &json!({ADDRESSES: "[\"198.51.100.1\"]"}), &json!({}), &[]),
            service("c", &json!({POOLS[0].1: "[\"manual\"]"}), &json!({}), &["198.51.100.3"]),
            service("d", &json!({ADDRESSES: "[\"198.51.100.1\"]"}), &json!({}), &[]),
            service("e", &json!({ADDRESSES: "192.0.2.1"}), &json!({}), &[]),
            service("f", &json!({}), &json!({"loadBalancerIP": "192.0.2.1"}), &[]),
        ];
        let expected = [
            "a 198.51.100.2 2001:db8::1",
            "b 198.51.100.1",
            "c 203.0.113.1",
            "d InUse(198.51.100.1)",
            "e BadAnnotation(\"projectcalico.org/loadBalancerIPs\")",
            "f NotInPool(192.0.2.1)",
        ];
        assert_eq!(planned(&two_families(), &services), expected);
    }

    #[test]
    fn services_of_other_controllers_are_left_alone() {
        let of_class = |name, class: &str, ingress| {
            service(name, &json!({}), &json!({"loadBalancerClass": class}), ingress)
        };
        let services = [
            of_class("a", "example.org/lb", &["198.51.100.1"]),
            plain("b", &["192.0.2.7"]),
            of_class("c", CLASS, &[]),
            plain("d", &[]),
        ];
        assert_eq!(planned(&two_families(), &services), ["c 198.51.100.2", "d 198.51.100.3"]);
        assert_eq!(
            planned(&Settings { only_on_request: true, ..two_families() }, &services),
            ["c 198.51.100.2"]
        );
    }

    #[test]
    fn addresses_of_nodes_and_pods_are_not_assigned() {
        let settings = Settings {
            node_addresses: BTreeSet::from(["198.51.100.1".parse().unwrap()]),
            networks: BTreeMap::from([("default".to_owned(), vec!["198.51.100.2/32".parse().unwrap()])]),
            ..two_families()
        };
        let asks = service("b", &json!({ADDRESSES: "[\"198.51.100.1\"]"}), &json!({}), &[]);
        assert_eq!(planned(&settings, &[plain("a", &[]), asks]), ["a 198.51.100.3", "b InUse(198.51.100.1)"]);
    }

    #[test]
    fn a_duplicate_address_is_replaced_and_reserved_ranges_are_skipped() {
        let reserved = BTreeMap::from([("r".to_owned(), vec!["198.51.100.2/32".parse().unwrap()])]);
        let services = [plain("a", &["198.51.100.1"]), plain("b", &["198.51.100.1"])];
        assert_eq!(
            planned(&Settings { reserved, ..two_families() }, &services),
            ["a 198.51.100.1", "b 198.51.100.3"]
        );
    }
}

//! Chooses the addresses of Services of type LoadBalancer. The Services' status is the only record of assigned
//! addresses, so deleting a Service releases its address.

pub(crate) mod metallb;
mod request;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, ObjectName};
use tartan_objects::calico::{AssignmentMode, IpPool};
use thiserror::Error;

use crate::Service;
use request::{Request, load_balancer_ip};
use users::Users;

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
    pub pools: BTreeMap<String, IpPool>,
    /// The ranges of each IPReservation. A Service gets a reserved address only if it requests that exact address.
    pub reserved: BTreeMap<String, Vec<Cidr>>,
    /// The pools of each ClusterNetwork.
    pub networks: BTreeMap<String, Vec<Cidr>>,
    /// The [addresses](crate::Infrastructure::addresses) of nodes, routers and the store.
    pub infrastructure: BTreeSet<IpAddr>,
    /// The DNS resolvers by which agents find the store. They count as reserved.
    pub resolvers: BTreeSet<IpAddr>,
    /// True if only Services with the [`CLASS`], a Calico annotation or `spec.loadBalancerIP` get an address.
    pub only_on_request: bool,
    /// Outside Kubernetes, the Services that are about to be stored. No address is chosen for other Services, because an
    /// address that is not stored could change later.
    pub being_stored: Option<BTreeSet<ObjectName>>,
}

/// The reason why a Service lacks an address, or lacks the requested one.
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
    #[error(
        "the requested address {0} is in use by a node, a router, the store or a pool for pods, or is a broadcast address"
    )]
    InUse(IpAddr),
    #[error("{0} is in use by Service {1}; the two Services cannot share it, because {2}")]
    NotShared(IpAddr, ObjectName, String),
    #[error("the requested address {0} is not in the requested pool")]
    OtherPool(IpAddr),
    #[error(
        "it keeps {0}, although a MetalLB annotation requests another address or pool; to change the address, delete the Service \
         and create it again"
    )]
    Kept(IpAddr),
    #[error("{0:?} is not an enabled {1} IPPool with allowedUses: [LoadBalancer]")]
    UnknownPool(String, Family),
    #[error(
        "no {0} IPPool with allowedUses: [LoadBalancer] is available to this Service; create one, or request one"
    )]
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

impl Settings {
    /// Returns true if some IPPool is for load balancers.
    pub fn has_pools(&self) -> bool {
        self.ranges().next().is_some()
    }

    /// Returns true if an address is in a pool for load balancers.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges().any(|(range, _)| range.contains(address))
    }

    /// Returns true if [`plan`] needs the labels of namespaces.
    pub fn selects_namespaces(&self) -> bool {
        self.ranges().any(|(_, pool)| pool.spec.namespace_selector.is_some())
    }

    fn ranges(&self) -> impl Iterator<Item = (Cidr, &IpPool)> {
        self.pools.values().filter_map(|pool| Some((pool.spec.load_balancer_range()?, pool)))
    }

    fn enabled(&self, family: Family) -> impl Iterator<Item = (Cidr, &IpPool)> {
        self.ranges().filter(move |(range, pool)| range.family() == family && !pool.spec.disabled)
    }

    /// Returns the addresses of pods and of the infrastructure. Assigning one of them to a Service would hijack its traffic.
    fn occupied(&self) -> impl Iterator<Item = Cidr> {
        let pools =
            self.pools.values().map(|pool| &pool.spec).filter(|spec| spec.is_for_pods() && !spec.disabled);
        let of_pods = pools.filter_map(|spec| spec.cidr).chain(self.networks.values().flatten().copied());
        of_pods.chain(self.infrastructure.iter().copied().map(Cidr::host))
    }

    /// Returns true if the addresses of a Service come from the IPPools.
    fn manages(&self, service: &Service) -> bool {
        let mut keys = POOLS.map(|(_, key)| key).into_iter().chain([ADDRESSES]);
        let asks = keys.any(|key| service.annotation(key).is_some());
        let is_wanted = !self.only_on_request || load_balancer_ip(service).is_some();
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
        let mut ranges = Vec::new();
        for name in &request.pools {
            let mut named = self.enabled(family).filter(|(_, pool)| is_named(pool, name)).peekable();
            if named.peek().is_none() {
                return Err(Problem::UnknownPool(name.clone(), family));
            }
            ranges.extend(named.map(|(range, _)| range));
        }
        if request.pools.is_empty() {
            let automatic = self.enabled(family).filter(|(_, pool)| {
                pool.spec.assignment_mode != Some(AssignmentMode::Manual)
                    && pool.spec.namespace_selector.as_ref().is_none_or(|selector| selector.matches(labels))
            });
            ranges.extend(automatic.map(|(range, _)| range));
        }
        if ranges.is_empty() { Err(Problem::NoPool(family)) } else { Ok(ranges) }
    }

    /// Returns true if an address satisfies a request. Disabling or deleting a pool does not revoke an address, unless the
    /// Service requests a deleted pool explicitly.
    fn fits(&self, request: &Request, address: IpAddr) -> bool {
        let has_it = |name: &String| {
            self.ranges().any(|(range, pool)| range.contains(address) && is_named(pool, name))
        };
        request.address.is_none_or(|wanted| wanted == address)
            && (request.pools.is_empty() || request.pools.iter().any(has_it))
    }

    fn choose(
        &self,
        service: &Service,
        (family, request): (Family, &Request),
        labels: &BTreeMap<String, String>,
        users: &Users<'_>,
    ) -> Result<IpAddr, Problem> {
        if let Some(address) = request.address {
            if !self.enabled(family).any(|(range, _)| range.contains(address)) {
                return Err(Problem::NotInPool(address));
            }
            if !self.fits(request, address) {
                return Err(Problem::OtherPool(address));
            }
            if self.occupied().any(|range| range.contains(address)) {
                return Err(Problem::InUse(address));
            }
            return users.admit(address, service).map(|()| address);
        }
        let reserved =
            self.reserved.values().flatten().copied().chain(self.resolvers.iter().copied().map(Cidr::host));
        let excluded = Cidr::aggregate(reserved.chain(self.occupied()));
        let ranges = self.candidates(request, family, labels)?;
        let is_in = |ranges: &[Cidr], address: IpAddr| ranges.iter().any(|range| range.contains(address));
        let shared = users.shareable(service).find(|it| is_in(&ranges, *it) && !is_in(&excluded, *it));
        let free = || ranges.iter().find_map(|range| free_address(*range, &excluded, users));
        let address = shared.or_else(free).ok_or(Problem::Exhausted(family))?;
        if self.being_stored.as_ref().is_some_and(|all| !all.contains(&service.name)) {
            return Err(Problem::NotStored(family));
        }
        Ok(address)
    }
}

/// Returns true if a text is a pool's name, its group or its range.
fn is_named(pool: &IpPool, text: &str) -> bool {
    pool.metadata.name.as_str() == text
        || pool.metadata.annotations.pool_group.as_deref() == Some(text)
        || text.parse().ok() == pool.spec.cidr
}

/// Returns the lowest free address of a range. The range's first address is used last, because some clients treat it as
/// a network address.
fn free_address(range: Cidr, excluded: &[Cidr], users: &Users<'_>) -> Option<IpAddr> {
    let mut position = 1;
    while let Some(address) = range.nth(position) {
        match excluded.iter().find(|other| other.contains(address)) {
            Some(other) => match range.position(other.last()) {
                Some(last) => position = last + 1,
                None => break,
            },
            None if users.is_used(address) => position += 1,
            None => return Some(address),
        }
    }
    Some(range.first())
        .filter(|first| !users.is_used(*first) && !excluded.iter().any(|other| other.contains(*first)))
}

impl<'a> Assignment<'a> {
    /// Starts with a Service's current addresses, except the duplicates of older Services' addresses.
    fn current(service: &'a Service, older: &mut Users<'a>) -> Assignment<'a> {
        let mut assignment = Assignment { service, addresses: BTreeMap::new(), problems: Vec::new() };
        for family in service.families() {
            let mut addresses = service.load_balancer_addresses().filter(|it| Family::of(*it) == family);
            let Some(address) = addresses.find(|it| !older.is_duplicate(*it, service)) else { continue };
            assignment.problems.extend(older.admit(address, service).err());
            assignment.addresses.insert(family, address);
            older.add(address, service);
        }
        assignment
    }

    /// Returns the requests for the families in which the Service needs a new address.
    fn open_requests(&mut self, settings: &Settings) -> Result<Vec<(Family, Request)>, Problem> {
        let initial = request::initial(self.service);
        self.problems.extend(initial.clone().err());
        let mut open = Vec::new();
        for (family, binding) in request::binding(self.service)? {
            let initial = initial.as_ref().ok().and_then(|all| all.get(&family));
            match self.addresses.get(&family) {
                Some(address) if settings.fits(&binding, *address) => {
                    if initial.is_some_and(|request| !settings.fits(request, *address)) {
                        self.problems.push(Problem::Kept(*address));
                    }
                }
                _ if binding != Request::default() => open.push((family, binding)),
                _ => open.extend(initial.map(|request| (family, request.clone()))),
            }
        }
        Ok(open)
    }
}

/// Returns the addresses that the managed Services should have. `namespaces` has the labels of each namespace.
///
/// A Service keeps its current address while the address that it requests is unavailable. If two Services have the same
/// address and cannot share it, the older one keeps it.
pub fn plan<'a>(
    settings: &Settings,
    services: &'a [Service],
    namespaces: &BTreeMap<String, BTreeMap<String, String>>,
) -> Vec<Assignment<'a>> {
    let mut managed: Vec<&Service> = services.iter().filter(|it| settings.manages(it)).collect();
    managed.sort_by_key(|service| (&service.created, &service.name));
    let mut older = Users::default();
    let mut assignments = Vec::new();
    let mut open = Vec::new();
    for (index, service) in managed.into_iter().enumerate() {
        let mut assignment = Assignment::current(service, &mut older);
        match assignment.open_requests(settings) {
            Ok(requests) => {
                open.extend(requests.into_iter().map(|(family, request)| (index, family, request)))
            }
            Err(problem) => assignment.problems.push(problem),
        }
        assignments.push(assignment);
    }
    let mut users = Users::default();
    for service in services {
        service.addresses().into_iter().for_each(|address| users.add(address, service));
    }
    // Serve requests for specific addresses first, so that Services without a preference cannot take those addresses.
    open.sort_by_key(|(.., request)| request.address.is_none());
    let no_labels = BTreeMap::new();
    for (index, family, request) in open {
        let Some(assignment) = assignments.get_mut(index) else { continue };
        let labels = namespaces.get(assignment.service.namespace()).unwrap_or(&no_labels);
        match settings.choose(assignment.service, (family, &request), labels, &users) {
            Ok(address) => {
                users.add(address, assignment.service);
                assignment.addresses.insert(family, address);
            }
            Err(problem) => assignment.problems.push(problem),
        }
    }
    for Assignment { service, addresses, problems } in &mut assignments {
        if service.spec.ip_family_policy.as_deref() == Some("PreferDualStack") && !addresses.is_empty() {
            let is_optional = |family: &Family| !addresses.contains_key(family);
            problems.retain(|it| !matches!(it, Problem::NoPool(family) | Problem::UnknownPool(_, family) if is_optional(family)));
        }
    }
    assignments
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(pools: &Value) -> Settings {
        let mut settings = Settings::default();
        for (name, spec) in pools.as_object().unwrap() {
            let group = if name == "v4" { "public" } else { "private" };
            let metadata = json!({"name": name, "annotations": {"tartan.dev/pool-group": group}});
            let pool = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": metadata, "spec": spec});
            settings.pools.insert(name.clone(), serde_json::from_value(pool).unwrap());
        }
        settings
    }

    fn two_families() -> Settings {
        let pool = |cidr: &str| json!({"cidr": cidr, "allowedUses": ["LoadBalancer"]});
        let mut manual = pool("203.0.113.0/28");
        manual["assignmentMode"] = "Manual".into();
        settings(&json!({"v4": pool("198.51.100.0/30"), "v6": pool("2001:db8::/120"), "manual": manual}))
    }

    fn service(name: &str, annotations: &Value, spec: &Value, ingress: &[&str]) -> Service {
        let mut full = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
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
            let parts = addresses.chain(it.problems.iter().map(|problem| match problem {
                Problem::NotShared(_, other, _) => format!("NotShared({other})"),
                _ => format!("{problem:?}"),
            }));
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
            "d NotShared(shop/b)",
            "e BadAnnotation(\"projectcalico.org/loadBalancerIPs\")",
            "f NotInPool(192.0.2.1)",
        ];
        assert_eq!(planned(&two_families(), &services), expected);
    }

    #[test]
    fn metallb_annotations_choose_only_the_first_address() {
        let dual = json!({"ipFamilies": ["IPv4", "IPv6"]});
        for (addresses, pool) in metallb::ADDRESSES.into_iter().zip(metallb::POOL) {
            let services = [
                service("a", &json!({addresses: "203.0.113.9, 2001:db8::9"}), &dual, &[]),
                service("b", &json!({pool: "private"}), &dual, &[]),
                service("c", &json!({pool: "manual"}), &json!({}), &["198.51.100.1"]),
                service("d", &json!({addresses: "203.0.113.8"}), &json!({}), &["198.51.100.2"]),
                service("e", &json!({addresses: "203.0.113.7", pool: "public"}), &json!({}), &[]),
                service("f", &json!({pool: "absent"}), &json!({}), &[]),
                service("g", &json!({addresses: "x"}), &json!({}), &[]),
            ];
            let expected = [
                "a 203.0.113.9 2001:db8::9",
                "b 203.0.113.1 2001:db8::1",
                "c 198.51.100.1 Kept(198.51.100.1)",
                "d 198.51.100.2 Kept(198.51.100.2)",
                "e OtherPool(203.0.113.7)",
                "f UnknownPool(\"absent\", Ipv4)",
                "g BadAddress(\"x\")",
            ];
            assert_eq!(planned(&two_families(), &services), expected);
        }
    }

    #[test]
    fn services_with_the_same_key_share_an_address() {
        const SHARED: &str = "198.51.100.2";
        let [key, old_key] = metallb::SHARING_KEY.map(|key| json!({key: "dns"}));
        let port = |port: u16| json!({"loadBalancerIP": SHARED, "ports": [{"port": port}]});
        let local = |port: u16| json!({"externalTrafficPolicy": "Local", "selector": {"app": port.to_string()}, "ports": [{"port": port}]});
        let services = [
            service("a", &key, &port(53), &[SHARED]),
            service("b", &old_key, &json!({"ports": [{"port": 53, "protocol": "UDP"}]}), &[SHARED]),
            service("c", &key, &port(22), &[]),
            service("d", &key, &port(22), &[]),
            service("e", &json!({}), &port(25), &[]),
            service("f", &key, &local(81), &[]),
            service("g", &key, &local(82), &[]),
        ];
        let expected = [
            "a 198.51.100.2",
            "b 198.51.100.2",
            "c 198.51.100.2",
            "d NotShared(shop/c)",
            "e NotShared(shop/a)",
            "f 198.51.100.2",
            "g 198.51.100.1",
        ];
        assert_eq!(planned(&two_families(), &services), expected);
        let without_keys = [plain("a", &[SHARED]), service("b", &json!({}), &port(22), &[SHARED])];
        assert_eq!(
            planned(&two_families(), &without_keys),
            ["a 198.51.100.2", "b 198.51.100.2 NotShared(shop/a)"]
        );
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
            infrastructure: BTreeSet::from(["198.51.100.1".parse().unwrap()]),
            networks: BTreeMap::from([("default".to_owned(), vec!["198.51.100.2/32".parse().unwrap()])]),
            ..two_families()
        };
        let asks = service("b", &json!({ADDRESSES: "[\"198.51.100.1\"]"}), &json!({}), &[]);
        assert_eq!(planned(&settings, &[plain("a", &[]), asks]), ["a 198.51.100.3", "b InUse(198.51.100.1)"]);
    }

    #[test]
    fn a_resolvers_address_is_assigned_only_on_request() {
        let settings = Settings { resolvers: BTreeSet::from([[198, 51, 100, 1].into()]), ..two_families() };
        assert_eq!(planned(&settings, &[plain("a", &[])]), ["a 198.51.100.2"]);
        let dns = service("dns", &json!({}), &json!({"loadBalancerIP": "198.51.100.1"}), &[]);
        assert_eq!(planned(&settings, &[dns]), ["dns 198.51.100.1"]);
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

//! Properties of the routing table over random updates.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::num::NonZeroU8;

use proptest::prelude::*;
use tartan_dataplane::{NextHop, NextHops};
use tartan_model::Cidr;
use tartan_rib::{Bounds, Candidate, MAX_NEXT_HOPS, Preference, Refusal, Rib, Source, Update};

/// The test prefixes. The last two are outside the ranges that `bounds` allows.
const PREFIXES: [&str; 7] =
    ["10.1.0.0/16", "10.1.2.0/24", "10.2.0.0/16", "fd01::/64", "fd02::/64", "0.0.0.0/0", "192.0.2.0/24"];

fn source(number: u8) -> Source {
    Source { protocol: ["bgp", "static"][usize::from(number % 2)], peer: [192, 0, 2, number].into() }
}

fn prefix(number: usize) -> Cidr {
    PREFIXES[number].parse().unwrap()
}

fn bounds(max_prefixes: usize) -> Bounds {
    let allowed = ["10.0.0.0/8", "fd00::/8"].map(|range| range.parse().unwrap());
    Bounds { allowed: allowed.into(), default_route: false, max_prefixes }
}

fn candidates() -> impl Strategy<Value = Candidate> {
    let hop = (0u8..4, 0u8..2, any::<bool>(), 1u8..4).prop_map(|(last, link, is_ipv6, weight)| {
        let gateway =
            if is_ipv6 { [0xfe80, 0, 0, 0, 0, 0, 0, last.into()].into() } else { [10, 9, 9, last].into() };
        let weight = NonZeroU8::new(weight).unwrap();
        NextHop { weight, ..NextHop::new(gateway, format!("eth{link}").parse().unwrap()) }
    });
    (0u8..2, 0u32..2, prop::collection::vec(hop, 1..4)).prop_map(|(distance, metric, hops)| Candidate {
        preference: Preference { distance, metric },
        next_hops: NextHops::new(hops).unwrap(),
    })
}

fn updates() -> impl Strategy<Value = Vec<Update>> {
    let update = prop_oneof![
        2 => (0u8..3, 2usize..7).prop_map(|(from, max)| Update::Open(source(from), bounds(max))),
        12 => (0u8..3, 0..PREFIXES.len(), candidates())
            .prop_map(|(from, at, candidate)| Update::Announce(source(from), prefix(at), candidate)),
        4 => (0u8..3, 0..PREFIXES.len()).prop_map(|(from, at)| Update::Withdraw(source(from), prefix(at))),
        1 => (0u8..3).prop_map(|from| Update::Close(source(from))),
    ];
    prop::collection::vec(update, 0..60)
}

type Installed = BTreeMap<Cidr, NextHops>;

fn installed(rib: &Rib) -> Installed {
    rib.routes().map(|(prefix, route)| (*prefix, route.next_hops.clone())).collect()
}

/// A reference model of one source's session, which keeps its routes in a plain list.
#[derive(Default)]
struct Session {
    bounds: Option<Bounds>,
    is_over: bool,
    routes: Vec<(Cidr, Candidate)>,
}

impl Session {
    fn accepts(&self, prefix: &Cidr, candidate: &Candidate) -> bool {
        let bounds = self.bounds.as_ref().unwrap();
        let is_ipv6 = PREFIXES[3..5].contains(&prefix.to_string().as_str());
        bounds.allowed.iter().any(|range| range.covers(prefix))
            && !(is_ipv6 && candidate.next_hops.iter().any(|hop| hop.gateway.is_ipv4()))
    }

    fn apply(&mut self, update: &Update) {
        match update {
            Update::Open(_, bounds) => {
                self.bounds = Some(bounds.clone());
                self.is_over = false;
            }
            Update::Announce(_, prefix, candidate) if self.bounds.is_some() && !self.is_over => {
                self.routes.retain(|(at, _)| at != prefix);
                if self.accepts(prefix, candidate) {
                    self.routes.push((*prefix, candidate.clone()));
                }
            }
            Update::Announce(..) => {}
            Update::Withdraw(_, prefix) => self.routes.retain(|(at, _)| at != prefix),
            Update::Close(_) => *self = Session::default(),
        }
        if self.bounds.as_ref().is_some_and(|bounds| self.routes.len() > bounds.max_prefixes) {
            self.is_over = true;
            self.routes.clear();
        }
    }
}

fn source_of(update: &Update) -> Source {
    match update {
        Update::Open(source, _)
        | Update::Announce(source, ..)
        | Update::Withdraw(source, _)
        | Update::Close(source) => *source,
    }
}

/// Computes the expected routes from all updates, without using [`Rib`].
fn from_scratch(updates: &[Update]) -> Installed {
    let mut sessions: BTreeMap<Source, Session> = BTreeMap::new();
    updates.iter().for_each(|update| sessions.entry(source_of(update)).or_default().apply(update));
    let routes = || sessions.values().flat_map(|session| &session.routes);
    let best_to = |to: &Cidr| {
        let here = || routes().filter(|(prefix, _)| prefix == to).map(|(_, candidate)| candidate);
        let best = here().map(|candidate| candidate.preference).min()?;
        let equal = here().filter(|candidate| candidate.preference == best);
        NextHops::new(equal.flat_map(|candidate| candidate.next_hops.to_vec()))
    };
    PREFIXES.iter().filter_map(|text| text.parse().ok()).filter_map(|to| Some((to, best_to(&to)?))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn the_installed_routes_equal_a_computation_from_scratch(updates in updates(), pauses in any::<u64>()) {
        let mut rib = Rib::default();
        let mut followed = Installed::new();
        for (at, update) in updates.iter().enumerate() {
            let _ = rib.apply(update.clone());
            if pauses >> at & 1 == 1 || at + 1 == updates.len() {
                // A caller that applies every reported change must end up with the table's routes. No unchanged prefix may be
                // reported.
                for prefix in rib.take_changes() {
                    let new = rib.route(&prefix).map(|route| route.next_hops.clone());
                    let old = followed.remove(&prefix);
                    prop_assert_ne!(&old, &new, "{} has not changed", prefix);
                    followed.extend(new.map(|next_hops| (prefix, next_hops)));
                }
                prop_assert_eq!(&installed(&rib), &from_scratch(&updates[..=at]));
                prop_assert_eq!(&installed(&rib), &followed);
            }
        }
    }

    #[test]
    fn the_installed_routes_do_not_depend_on_the_order_of_updates(
        offers in prop::collection::btree_map((0u8..3, 0..PREFIXES.len()), candidates(), 0..15),
        limits in prop::array::uniform3(1usize..7),
        keys in prop::collection::vec(any::<u32>(), 15),
    ) {
        let announce = |((from, at), candidate): (&(u8, usize), &Candidate)| {
            Update::Announce(source(*from), prefix(*at), candidate.clone())
        };
        let ordered: Vec<Update> = offers.iter().map(announce).collect();
        let mut shuffled: Vec<(u32, Update)> = keys.into_iter().zip(ordered.iter().cloned()).collect();
        shuffled.sort_by_key(|(key, _)| *key);
        let shuffled = shuffled.into_iter().map(|(_, update)| update).collect();
        let [one, other] = [ordered, shuffled].map(|updates| {
            let mut rib = Rib::default();
            for (from, max) in (0..).zip(limits) {
                rib.apply(Update::Open(source(from), bounds(max))).unwrap();
            }
            updates.into_iter().for_each(|update| { let _ = rib.apply(update); });
            rib.take_changes();
            installed(&rib)
        });
        prop_assert_eq!(one, other);
    }
}

fn by(gateways: impl IntoIterator<Item = [u8; 4]>, distance: u8) -> Candidate {
    let hops = gateways.into_iter().map(|gateway| NextHop::new(gateway.into(), "eth0".parse().unwrap()));
    Candidate { preference: Preference { distance, metric: 0 }, next_hops: NextHops::new(hops).unwrap() }
}

#[test]
fn a_source_that_exceeds_its_limit_is_shut_out_until_it_is_opened_again() {
    let (mut rib, from) = (Rib::default(), source(0));
    let announce = |at| Update::Announce(from, prefix(at), by([[10, 9, 9, 1]], 20));
    assert_eq!(rib.apply(announce(0)), Err(Refusal::NotOpen(from)));
    rib.apply(Update::Open(from, bounds(2))).unwrap();
    for at in [0, 1, 1] {
        rib.apply(announce(at)).unwrap();
    }
    assert_eq!(rib.take_changes().len(), 2);
    assert_eq!(rib.apply(announce(2)), Err(Refusal::LimitExceeded { from, max: 2 }));
    assert_eq!(rib.apply(announce(0)), Err(Refusal::ShutOut(from)));
    assert_eq!(rib.take_changes(), [prefix(0), prefix(1)]);
    assert_eq!(rib.routes().count(), 0);
    rib.apply(Update::Open(from, bounds(2))).unwrap();
    rib.apply(announce(0)).unwrap();
    assert_eq!(rib.take_changes(), [prefix(0)]);
}

#[test]
fn a_default_route_is_refused_unless_it_is_allowed() {
    let (mut rib, from) = (Rib::default(), source(0));
    let everything = Bounds { allowed: vec![prefix(5)], ..bounds(9) };
    for default_route in [false, true, false] {
        let opened = rib.apply(Update::Open(from, Bounds { default_route, ..everything.clone() }));
        assert_eq!(opened, Ok(()));
        let refused = rib.apply(Update::Announce(from, prefix(5), by([[10, 9, 9, 1]], 20)));
        assert_eq!(refused, if default_route { Ok(()) } else { Err(Refusal::DefaultRoute(from)) });
        rib.take_changes();
        assert_eq!(rib.routes().count(), usize::from(default_route));
    }
}

#[test]
fn equally_good_sources_share_a_route_with_a_bounded_number_of_next_hops() {
    let mut rib = Rib::default();
    for (from, distance) in [(0, 20), (1, 20), (2, 200)] {
        rib.apply(Update::Open(source(from), bounds(9))).unwrap();
        let gateways = (0..60).map(|last| [10, 9, from, last]);
        rib.apply(Update::Announce(source(from), prefix(0), by(gateways, distance))).unwrap();
    }
    rib.take_changes();
    let route = rib.route(&prefix(0)).unwrap();
    assert_eq!(route.next_hops.len(), MAX_NEXT_HOPS);
    assert_eq!(route.sources, [source(0), source(1)]);
}

//! The rows of the kernel's policy table for this node's host endpoints.

use std::collections::BTreeSet;

use tartan_dataplane::policy as rows;
use tartan_dataplane::policy::{Direction, PolicyRow, Stage, StageVerdict};
use tartan_model::Name;
use tartan_policy::HostIdentity;

use crate::policy::endpoints::EndpointId;
use crate::{Condition, PolicyState};

/// What a host endpoint is judged by. Nobody calls the node's own addresses from within.
fn identities_of_host<'a>(policy: &'a PolicyState, name: &Name) -> impl Iterator<Item = &'a HostIdentity> {
    let all = policy.engine().host_identities(&EndpointId::Host(name.clone())).iter();
    all.filter(|it| (it.stage, it.direction) != (Stage::BeforeDnat, Direction::Egress))
}

/// The stages at which links of this node are judged.
pub(crate) fn host_stages(policy: &PolicyState) -> BTreeSet<Stage> {
    let names = policy.hosts().links().values();
    let mut stages: BTreeSet<Stage> =
        names.flat_map(|name| identities_of_host(policy, name)).map(|identity| identity.stage).collect();
    // The others go by what these let pass.
    stages.extend(policy.hosts().has_local().then_some(Stage::Local));
    stages.extend(stages.contains(&Stage::BeforeDnat).then_some(Stage::Forwarded));
    stages
}

/// Where the host endpoint of all other links is judged, and one that has a link of its own is not: without a row of its own
/// its packets would be judged as those of all others.
fn passed_stages(policy: &PolicyState) -> BTreeSet<(Stage, Direction)> {
    let places = |name| -> BTreeSet<(Stage, Direction)> {
        identities_of_host(policy, name).map(|identity| (identity.stage, identity.direction)).collect()
    };
    let links = policy.hosts().links();
    let Some(of_others) = links.get(&None).map(places) else { return BTreeSet::new() };
    let named = links.iter().filter(|(link, _)| link.is_some());
    named.flat_map(|(_, name)| &of_others - &places(name)).collect()
}

/// The identities of links that are not judged.
pub(crate) fn passing_rows(policy: &PolicyState) -> Vec<PolicyRow> {
    let of_place = |(stage, direction)| {
        let id = passing_id(stage, direction);
        let (by_packet, otherwise) = match stage {
            Stage::Local | Stage::Forwarded => (false, StageVerdict::Allow),
            Stage::BeforeDnat | Stage::Untracked => (true, StageVerdict::Undecided),
        };
        let everybody = rows::PeerSet {
            id: rows::PeerSetId(id),
            direction,
            by_packet,
            is_logged: false,
            ranges: Vec::new(),
            otherwise,
            tiers: Vec::new(),
        };
        let identity = rows::Identity {
            id: rows::IdentityId(id),
            direction,
            stage,
            ports: Vec::new(),
            otherwise: everybody.id,
            about: "no policy".into(),
            is_remote: false,
        };
        [PolicyRow::PeerSet(everybody), PolicyRow::Identity(identity)]
    };
    passed_stages(policy).into_iter().flat_map(of_place).collect()
}

/// Host endpoints of this node that are shut because their policies stand for too much.
pub(crate) fn over_limit(policy: &PolicyState) -> Vec<Condition> {
    let too_much = |endpoint: &Name| {
        let mut identities = identities_of_host(policy, endpoint);
        let found = identities.find_map(|judged| {
            let ids = judged.own.iter().map(|(_, _, id)| *id).chain([judged.otherwise]);
            ids.filter_map(|id| policy.engine().identity(id)).find(|identity| identity.exceeds_limit)
        })?;
        let (endpoint, policies) = (endpoint.clone(), found.description.clone());
        Some(Condition::TooMuchHostPolicy { endpoint, policies })
    };
    policy.hosts().links().values().filter_map(too_much).collect()
}

/// The rows of a host endpoint of this node.
pub(crate) fn host_rows(policy: &PolicyState, name: &Name) -> Vec<PolicyRow> {
    let mut links = policy.hosts().links().iter();
    let Some((interface, _)) = links.find(|(_, judged)| *judged == name) else { return Vec::new() };
    let about: String = format!("HostEndpoint {name}").chars().take(100).collect();
    let row = |stage, direction, own, otherwise| {
        let (interface, about) = (interface.clone(), about.clone());
        let otherwise = rows::IdentityId(otherwise);
        PolicyRow::HostBinding(rows::HostBinding { stage, direction, interface, own, otherwise, about })
    };
    let judged = identities_of_host(policy, name).map(|identity| {
        let own = identity.own.iter().map(|(first, last, id)| (*first, *last, rows::IdentityId(*id)));
        row(identity.stage, identity.direction, own.collect(), identity.otherwise)
    });
    let mut all: Vec<PolicyRow> = judged.collect();
    if interface.is_some() {
        let is_judged = |(stage, direction): &(Stage, Direction)| {
            identities_of_host(policy, name).any(|it| (it.stage, it.direction) == (*stage, *direction))
        };
        let passing = passed_stages(policy).into_iter().filter(|place| !is_judged(place));
        all.extend(
            passing.map(|(stage, direction)| row(stage, direction, Vec::new(), passing_id(stage, direction))),
        );
    }
    all
}

/// All other ids are hashes, so that none is as small.
fn passing_id(stage: Stage, direction: Direction) -> u64 {
    2 * stage as u64 + direction as u64 + 1
}

//! Builds the rows of the kernel's policy table for this node's host endpoints.

use std::collections::BTreeSet;

use tartan_dataplane::policy as rows;
use tartan_dataplane::policy::{Direction, PolicyRow, Stage, StageVerdict};
use tartan_model::Name;
use tartan_policy::HostIdentity;

use crate::policy::endpoints::EndpointId;
use crate::{Condition, PolicyState};

/// Returns a host endpoint's identities. Pre-DNAT egress is omitted, because that stage sees only traffic that enters
/// the node.
fn identities_of_host<'a>(policy: &'a PolicyState, name: &Name) -> impl Iterator<Item = &'a HostIdentity> {
    let all = policy.engine().host_identities(&EndpointId::Host(name.clone())).iter();
    all.filter(|it| (it.stage, it.direction) != (Stage::BeforeDnat, Direction::Egress))
}

/// Returns the stages of packet processing at which the kernel must evaluate policies for this node's host endpoints.
pub(crate) fn host_stages(policy: &PolicyState) -> BTreeSet<Stage> {
    let names = policy.hosts().links().values();
    let mut stages: BTreeSet<Stage> =
        names.flat_map(|name| identities_of_host(policy, name)).map(|identity| identity.stage).collect();
    // Any host endpoint requires the local stage, and pre-DNAT also requires the forwarded stage: the chains of these
    // two stages act on what the earlier stages accepted.
    stages.extend(policy.hosts().has_local().then_some(Stage::Local));
    stages.extend(stages.contains(&Stage::BeforeDnat).then_some(Stage::Forwarded));
    stages
}

/// Returns the stages and directions at which a named interface needs an explicit "no policy" row.
///
/// This is the case where the wildcard host endpoint (`interfaceName: "*"`) has policies, and the host endpoint of a
/// named interface has none. Without its own row, the named interface would get the wildcard's policies.
fn no_policy_stages(policy: &PolicyState) -> BTreeSet<(Stage, Direction)> {
    let stages_of = |name| -> BTreeSet<(Stage, Direction)> {
        identities_of_host(policy, name).map(|identity| (identity.stage, identity.direction)).collect()
    };
    let links = policy.hosts().links();
    let Some(wildcard) = links.get(&None).map(stages_of) else { return BTreeSet::new() };
    let named = links.iter().filter(|(link, _)| link.is_some());
    named.flat_map(|(_, name)| &wildcard - &stages_of(name)).collect()
}

/// Returns the identity and peer set for each of the [`no_policy_stages`]. They deny nothing.
pub(crate) fn no_policy_rows(policy: &PolicyState) -> Vec<PolicyRow> {
    let rows_for = |(stage, direction)| {
        let id = no_policy_id(stage, direction);
        let (by_packet, otherwise) = match stage {
            Stage::Local | Stage::Forwarded => (false, StageVerdict::Allow),
            Stage::BeforeDnat | Stage::Untracked => (true, StageVerdict::Undecided),
        };
        let any_peer = rows::PeerSet {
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
            otherwise: any_peer.id,
            about: "no policy".into(),
            is_remote: false,
        };
        [PolicyRow::PeerSet(any_peer), PolicyRow::Identity(identity)]
    };
    no_policy_stages(policy).into_iter().flat_map(rows_for).collect()
}

/// Returns a warning for each local host endpoint that denies all traffic in a direction because its policies exceed
/// the compiler's limit.
pub(crate) fn over_limit(policy: &PolicyState) -> Vec<Condition> {
    let warning = |endpoint: &Name| {
        let mut identities = identities_of_host(policy, endpoint);
        let oversized = identities.find_map(|host| {
            let ids = host.own.iter().map(|(_, _, id)| *id).chain([host.otherwise]);
            ids.filter_map(|id| policy.engine().identity(id)).find(|identity| identity.exceeds_limit)
        })?;
        let (endpoint, policies) = (endpoint.clone(), oversized.description.clone());
        Some(Condition::TooMuchHostPolicy { endpoint, policies })
    };
    policy.hosts().links().values().filter_map(warning).collect()
}

/// Returns the rows that bind a local host endpoint's interface to an identity, for each stage and direction.
pub(crate) fn host_rows(policy: &PolicyState, name: &Name) -> Vec<PolicyRow> {
    let mut links = policy.hosts().links().iter();
    let Some((interface, _)) = links.find(|(_, host)| *host == name) else { return Vec::new() };
    let about: String = format!("HostEndpoint {name}").chars().take(100).collect();
    let row = |stage, direction, own, otherwise| {
        let (interface, about) = (interface.clone(), about.clone());
        let otherwise = rows::IdentityId(otherwise);
        PolicyRow::HostBinding(rows::HostBinding { stage, direction, interface, own, otherwise, about })
    };
    let bindings = identities_of_host(policy, name).map(|identity| {
        let own = identity.own.iter().map(|(first, last, id)| (*first, *last, rows::IdentityId(*id)));
        row(identity.stage, identity.direction, own.collect(), identity.otherwise)
    });
    let mut all: Vec<PolicyRow> = bindings.collect();
    if interface.is_some() {
        let has_policy = |(stage, direction): &(Stage, Direction)| {
            identities_of_host(policy, name).any(|it| (it.stage, it.direction) == (*stage, *direction))
        };
        let no_policy = no_policy_stages(policy).into_iter().filter(|key| !has_policy(key));
        all.extend(
            no_policy
                .map(|(stage, direction)| row(stage, direction, Vec::new(), no_policy_id(stage, direction))),
        );
    }
    all
}

/// Returns the ID of a "no policy" identity and its peer set. All other IDs are hashes, so in practice none is this
/// small.
fn no_policy_id(stage: Stage, direction: Direction) -> u64 {
    2 * stage as u64 + direction as u64 + 1
}

//! Adds rules by DNS name, and pods' lookups, to a random cluster.

use tartan_model::{DomainPattern, Family};
use tartan_objects::calico::{CalicoRule, EntityRule, RuleAction};
use tartan_objects::cluster_policy::ClusterPeer;
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::Direction;

use super::rules::{calico_rule, selector};
use super::{Dice, address, roll_flow};
use crate::reference::{Cluster, Flow, Lookup};

const NAMES: [&str; 5] = ["x.test", "api.x.test", "a.api.x.test", "api.y.test", "apix.test"];
const PATTERNS: [&str; 5] = ["*.test", "*.x.test", "x.test", "API.x.test.", "api.*.test"];
/// The host numbers of the servers: an unused address, a node, and an address outside the pod range.
const SERVERS: [u8; 3] = [10, 12, 20];

pub(super) fn with_names(mut cluster: Cluster, dice: &mut Dice) -> (Cluster, Vec<Flow>) {
    for object in &mut cluster.objects {
        match object {
            PolicyObject::CalicoNetworkPolicy(policy) => add_rules(dice, &mut policy.spec.egress, false),
            PolicyObject::GlobalNetworkPolicy(policy) if !policy.spec.apply_on_forward => {
                add_rules(dice, &mut policy.spec.egress, true);
            }
            PolicyObject::NetworkSet(set) => set.spec.allowed_egress_domains = patterns(dice),
            PolicyObject::GlobalNetworkSet(set) => set.spec.allowed_egress_domains = patterns(dice),
            PolicyObject::ClusterNetworkPolicy(policy) => {
                for rule in policy.spec.egress.iter_mut().filter(|rule| rule.action == RuleAction::Allow) {
                    let pattern = dice.pick(&PATTERNS[..4]).parse().unwrap();
                    rule.peers.push(ClusterPeer::Names(vec![pattern]));
                }
            }
            _ => {}
        }
    }
    let mut flows = Vec::new();
    for pod in &cluster.pods {
        for (from, server) in pod.addresses.iter().flat_map(|from| SERVERS.map(|server| (*from, server))) {
            let (to, names) =
                (address(Family::of(from), server), dice.some(3, |dice| dice.pick(&NAMES).to_owned()));
            cluster.lookups.push(Lookup { pod: pod.name.clone(), names, address: to });
            flows.push(Flow { from, to, ..roll_flow(dice) });
        }
    }
    (cluster, flows)
}

fn patterns(dice: &mut Dice) -> Vec<DomainPattern> {
    (0..=dice.roll(2)).map(|_| dice.pick(&PATTERNS).parse().unwrap()).collect()
}

/// Adds a rule by name and a rule that selects network sets, at random positions among the egress rules.
fn add_rules(dice: &mut Dice, rules: &mut Vec<CalicoRule>, is_global: bool) {
    let random = calico_rule(dice, Direction::Egress, is_global);
    let EntityRule { ports, not_ports, not_nets, .. } = random.destination.clone();
    let destination =
        EntityRule { domains: Some(patterns(dice)), ports, not_ports, not_nets, ..EntityRule::default() };
    let by_name = CalicoRule { action: RuleAction::Allow, destination, ..random };
    let destination = EntityRule { selector: Some(selector(dice)), ..EntityRule::default() };
    let by_set = CalicoRule { destination, ..CalicoRule::for_all(RuleAction::Allow) };
    for rule in [by_name, by_set] {
        rules.insert(usize::from(dice.roll(3)).min(rules.len()), rule);
    }
}

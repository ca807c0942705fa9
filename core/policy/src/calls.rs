//! What can still decide about calls between two ends, once it is known who they are: a few rules instead of all.

use std::mem::take;
use std::sync::Arc;

use tartan_objects::call::CallMatch;

use crate::Selector;
use crate::call::{Call, Certificate, fits, in_words};
use crate::engine::{Engine, Key};
use crate::explain::Step;
use crate::flow::Flow;
use crate::form::{Action, Direction, End, Rule, Verdict};
use crate::walk::Walk;

/// The rules that can decide about calls between two ends, by tier, up to the first that decides whatever the call is. The default
/// allows all calls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Calls {
    /// For each who may be at either end there is one, and all have to allow a call.
    ladders: Vec<Vec<CallTier>>,
    by_client_port: bool,
}

/// The rules of a tier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct CallTier {
    /// All but the last ask about the call.
    rules: Vec<CallRule>,
    /// What becomes of calls that no rule is about; None if the next tier judges.
    end: Option<Step>,
}

/// A rule that is about the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CallRule {
    action: Action,
    step: Step,
    call: Option<Arc<CallMatch>>,
    /// What the client's certificate has to say, if that is not known.
    certificate: Option<Selector>,
}

impl Calls {
    /// What becomes of a call, and the step that decides; None if no policy does.
    pub fn judge(&self, call: &Call) -> (Verdict, Option<&Step>) {
        let mut decisive = None;
        for ladder in &self.ladders {
            for tier in ladder {
                let step = tier.step(call);
                decisive = step.or(decisive);
                match step.and_then(|step| step.action) {
                    Some(Action::Deny) => return (Verdict::Deny, step),
                    Some(Action::Allow) => break,
                    Some(Action::Pass | Action::Log) | None => {}
                }
            }
        }
        (Verdict::Allow, decisive)
    }

    /// Returns the only calls that are allowed, in words: `GET /api/**`, `not DELETE *`. There is nothing to say if no rule asks.
    pub fn texts(&self) -> Vec<String> {
        let mut gates: Vec<Vec<String>> = Vec::new();
        for ladder in &self.ladders {
            let mut gate = Vec::new();
            for tier in ladder {
                let asking = tier.asking();
                gate.extend(asking.iter().map(|rule| rule.text()));
                // What one tier has to pass on, the next has to allow as well.
                if tier.end.is_some() && asking.iter().any(|rule| rule.action == Action::Pass) {
                    gates.push(take(&mut gate));
                }
            }
            gates.push(gate);
        }
        gates.retain(|gate| !gate.is_empty());
        gates.dedup();
        match gates.as_slice() {
            [] => Vec::new(),
            [only] => only.clone(),
            several => {
                let gates = several.iter().map(|gate| format!("({})", gate.join(", ")));
                vec![gates.collect::<Vec<_>>().join(" and ")]
            }
        }
    }

    /// Whether another port of the client may make a difference.
    pub fn goes_by_client_port(&self) -> bool {
        self.by_client_port
    }

    /// Adds the rules of others, who have to allow a call, too.
    pub fn extend(&mut self, more: Calls) {
        self.ladders.extend(more.ladders);
        self.by_client_port |= more.by_client_port;
    }
}

impl CallTier {
    fn step(&self, call: &Call) -> Option<&Step> {
        let rule = self.rules.iter().find(|rule| rule.fits(call));
        rule.map(|rule| &rule.step).or(self.end.as_ref())
    }

    /// The rules that ask about the call, without those that do the same as what follows on them.
    fn asking(&self) -> Vec<&CallRule> {
        let (mut asking, others): (Vec<_>, Vec<_>) = self.rules.iter().partition(|rule| rule.asks());
        let end = if self.end.is_some() { Action::Deny } else { Action::Pass };
        let otherwise = others.first().map_or(end, |rule| rule.action);
        while asking.last().is_some_and(|rule| rule.action == otherwise) {
            asking.pop();
        }
        asking
    }
}

impl CallRule {
    fn asks(&self) -> bool {
        self.call.is_some() || self.certificate.is_some()
    }

    /// What cannot be known fits what denies.
    fn fits(&self, call: &Call) -> bool {
        (self.certificate.is_none() || self.action == Action::Deny)
            && self.call.as_ref().is_none_or(|asked| fits(asked, call, self.action))
    }

    fn text(&self) -> String {
        let call = self.call.as_deref().map(in_words);
        let certificate = self.certificate.as_ref().map(|selector| format!("certificate of {selector}"));
        let both: Vec<String> = call.into_iter().chain(certificate).collect();
        let not = if self.action == Action::Deny { "not " } else { "" };
        format!("{not}{}", both.join(" with "))
    }
}

impl<K: Key> Engine<K> {
    /// The rules that can decide about calls, by what the server may receive. Host endpoints are not asked: no rule about them
    /// depends on calls.
    pub(crate) fn calls(&self, flow: &Flow, certificate: &Certificate) -> Calls {
        let mut calls = Calls::default();
        if flow.client == flow.server {
            return calls;
        }
        let walks = self.walks(flow, Direction::Ingress).into_iter().flatten();
        for walk in walks.filter(|walk| !walk.endpoint.is_host()) {
            let ladder = walk.ladder(certificate, &mut calls.by_client_port);
            calls.ladders.extend(Some(ladder).filter(|ladder| !ladder.is_empty()));
        }
        calls
    }
}

impl<K: Key> Walk<'_, K> {
    fn ladder(&self, certificate: &Certificate, by_client_port: &mut bool) -> Vec<CallTier> {
        let policies = self.engine.policies_of_pod(self.slot, self.direction);
        let mut ladder = Vec::new();
        for policies in policies.chunk_by(|one, next| one.tier == next.tier) {
            let mut tier = CallTier::default();
            let rules = policies.iter().flat_map(|policy| {
                let rules = policy.rules(self.direction).unwrap_or_default().iter();
                rules.map(move |rule| (policy, rule))
            });
            let mut decides = None;
            for (policy, rule) in rules.filter(|(_, rule)| rule.action != Action::Log) {
                *by_client_port |= self.asks_client_port(rule);
                let Some((call, certificate)) = self.conditions(rule, certificate) else { continue };
                let is_last = call.is_none() && certificate.is_none();
                let step = Step {
                    direction: self.direction,
                    policy: policy.id.clone(),
                    rule: Some(rule.number),
                    action: Some(rule.action),
                    asks_call: rule.asks_call(),
                    is_unanswered: false,
                };
                tier.rules.push(CallRule { action: rule.action, step, call, certificate });
                if is_last {
                    decides = Some(rule.action);
                    break;
                }
            }
            let first = policies.first().filter(|first| decides.is_none() && first.tier.end == End::Deny);
            tier.end = first.map(|first| Step::end(self.direction, first));
            let is_last = tier.end.is_some() || matches!(decides, Some(Action::Allow | Action::Deny));
            let passes_some = tier.rules.iter().any(|rule| rule.action == Action::Pass);
            if !tier.rules.is_empty() || tier.end.is_some() {
                ladder.push(tier);
            }
            if is_last && !passes_some {
                break;
            }
        }
        ladder
    }

    /// What a rule still asks about the call: the request, and the certificate if that is not known. None if it is about other
    /// connections.
    fn conditions(
        &self,
        rule: &Rule,
        certificate: &Certificate,
    ) -> Option<(Option<Arc<CallMatch>>, Option<Selector>)> {
        if !self.concerns(rule) || (!self.is_asked && !rule.counts(false)) {
            return None;
        }
        if !self.is_asked {
            return Some((None, None));
        }
        let unknown = match &rule.certificate {
            None => None,
            Some(selector) => match self.engine.names(certificate, selector) {
                Some(false) => return None,
                Some(true) => None,
                None => Some(selector.clone()),
            },
        };
        Some((rule.call.clone(), unknown))
    }
}

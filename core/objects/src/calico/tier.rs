//! Tier: a group of policies that is evaluated before the policies of the next tier.

use serde::{Deserialize, Serialize};
use tartan_model::Order;

use super::check::{Checked, Mistake};
use super::{Resource, RuleAction, kind};

kind!(TierKind { Tier });

pub type Tier = Resource<TierKind, TierSpec>;

/// The evaluation order and default action of a tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct TierSpec {
    /// The tier's position in the evaluation order. Lower values come first. See [`TierSpec::effective_order`].
    pub order: Order,
    /// The action if a policy in the tier selects the endpoint, but no rule decides the connection: `Deny`, or `Pass`
    /// to the next tier.
    pub default_action: RuleAction,
}

impl Default for TierSpec {
    fn default() -> TierSpec {
        TierSpec { order: Order::LAST, default_action: RuleAction::Deny }
    }
}

impl TierSpec {
    /// Returns the tier's order. Calico gives a tier without one the order of the tier `default` (calico,
    /// `DefaultTierFields`).
    pub fn effective_order(&self) -> Order {
        if self.order == Order::LAST { Order::from(f64::from(DEFAULT_ORDER)) } else { self.order }
    }
}

const DEFAULT_ORDER: u32 = 1_000_000;

/// The order and default action of the built-in tiers.
const BUILT_IN: [(&str, u32, RuleAction); 3] = [
    ("kube-admin", 1_000, RuleAction::Pass),
    ("default", DEFAULT_ORDER, RuleAction::Deny),
    ("kube-baseline", 10_000_000, RuleAction::Pass),
];

impl Checked for Tier {
    fn mistake_in_file(&self) -> Mistake {
        let (name, order, action) =
            BUILT_IN.into_iter().find(|(name, ..)| *name == self.metadata.name.as_str())?;
        let has_order = self.spec.effective_order() == Order::from(f64::from(order));
        let key = if has_order { "defaultAction" } else { "order" };
        let reason = format!(
            "the built-in tier {name} must have order {order} and defaultAction {action:?}; create another tier"
        );
        (!has_order || self.spec.default_action != action).then_some((key, reason))
    }

    fn mistake(&self) -> Mistake {
        let is_wrong = !matches!(self.spec.default_action, RuleAction::Deny | RuleAction::Pass);
        is_wrong.then(|| ("defaultAction", "a tier's default action must be Deny or Pass".into()))
    }
}

//! Analyzes the forwarding rules of other programs, and never changes them. Tartan's own tables cannot override such rules,
//! because a drop in any table is final.

mod docker;
mod obstacle;
mod packet;
mod rule;

pub use docker::{DOCKER_USER, docker_only_rules, is_docker_bridge, is_docker_chain};
pub use obstacle::{LeftoverPass, Obstacle, PodTraffic, is_leftover_chain, leftover_passes, obstacles};
pub use packet::{ForwardedConnection, Interface};
pub(crate) use rule::MAX_JUMP_DEPTH;
pub use rule::{ForeignChain, ForeignRule, RulePlace, Test, Verdict};

//! Bandwidth limits of a pod.

use serde::{Deserialize, Serialize};

/// Rate limits for the traffic that a pod receives and sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bandwidth {
    /// Limit for the traffic that the pod receives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<RateLimit>,
    /// Limit for the traffic that the pod sends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<RateLimit>,
}

/// A rate limit for one direction of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// Sustained rate in bits per second.
    pub rate: u64,
    /// Burst size in bits: how much may pass at once after an idle period. If `None`, the agent chooses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<u64>,
}

impl Bandwidth {
    /// Returns true if neither direction has a limit.
    pub fn is_unlimited(&self) -> bool {
        *self == Bandwidth::default()
    }
}

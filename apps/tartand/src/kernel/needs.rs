//! What of the kernel a query needs to be read anew, as nothing reports its changes.

/// What is read before a query is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// Settings (a write through another mount of `/proc` is not reported) and rules of others.
    pub(crate) kernel: bool,
    /// The rules and routes of other programs, as new as `foreign_rules` says.
    pub(crate) firewall: bool,
    /// The routes of others that win over ours, as they are now.
    pub(crate) routes: bool,
    /// How new the rules of others have to be.
    pub(crate) foreign_rules: Freshness,
    /// The counters of what was refused.
    pub(crate) denials: bool,
    /// The connections that live.
    pub(crate) connections: bool,
    /// Full-sized probes in the next round. They are for the next answer, not for this one.
    pub(crate) probes: bool,
    /// The answer takes much more memory to make than to give.
    pub(crate) memory: bool,
}

/// How new something has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Freshness {
    /// Some seconds old is good enough, for those who ask again and again.
    Recent,
    /// As new as is possible with a negligible share of the agent's time.
    Background,
    /// As new as is possible without slowing down a series of questions much.
    Cheap,
    /// Read now: a person may just have followed an advice.
    Now,
}

impl Needs {
    /// What is known is enough.
    pub const NOTHING: Needs = Needs {
        kernel: false,
        firewall: false,
        routes: false,
        foreign_rules: Freshness::Recent,
        denials: false,
        connections: false,
        probes: false,
        memory: false,
    };
    /// For a person who looks at the node.
    pub const STATUS: Needs =
        Needs { kernel: true, routes: true, probes: true, foreign_rules: Freshness::Now, ..Needs::NOTHING };
    /// For a program that asks again and again.
    pub const READINESS: Needs = Needs { kernel: true, ..Needs::NOTHING };
    /// For each of many questions about connections.
    pub const EXPLAIN: Needs = Needs { firewall: true, foreign_rules: Freshness::Cheap, ..Needs::NOTHING };
    /// For the health that the node publishes.
    pub const HEALTH: Needs =
        Needs { firewall: true, foreign_rules: Freshness::Background, ..Needs::NOTHING };
    /// For a user who looks at the paths to the peers.
    pub const PROBES: Needs = Needs { probes: true, ..Needs::NOTHING };
    /// For the reason why a peer does not answer.
    pub const ROUTES: Needs = Needs { routes: true, ..Needs::NOTHING };
    /// For counters of refused packets.
    pub const DENIALS: Needs = Needs { denials: true, ..Needs::NOTHING };
    /// For what becomes of living connections. The answer has a copy of all that is known.
    pub const CONNECTIONS: Needs = Needs { connections: true, memory: true, ..Needs::NOTHING };
    /// For a plan.
    pub const PLAN: Needs = Needs { memory: true, ..Needs::READINESS };
    /// For all metrics.
    pub const METRICS: Needs = Needs { denials: true, ..Needs::READINESS };

    /// What one of both needs.
    #[must_use]
    pub(crate) fn and(self, other: Needs) -> Needs {
        Needs {
            kernel: self.kernel || other.kernel,
            firewall: self.firewall || other.firewall,
            routes: self.routes || other.routes,
            foreign_rules: self.foreign_rules.max(other.foreign_rules),
            denials: self.denials || other.denials,
            connections: self.connections || other.connections,
            probes: self.probes || other.probes,
            memory: self.memory || other.memory,
        }
    }
}

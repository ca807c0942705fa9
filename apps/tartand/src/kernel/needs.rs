//! What of the kernel a query needs to be read anew, as nothing reports its changes.

/// What is read before a query is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// Settings (a write through another mount of `/proc` is not reported) and rules of others.
    pub(crate) kernel: bool,
    /// The rules of others alone.
    pub(crate) firewall: bool,
    /// The routes of others that win over ours, as they are now.
    pub(crate) routes: bool,
    /// How new the rules of others have to be.
    pub(crate) foreign_rules: Freshness,
    /// The counters of what was refused.
    pub(crate) denials: bool,
    /// The connections that live.
    pub(crate) connections: bool,
    /// The answer takes much more memory to make than to give.
    pub(crate) memory: bool,
}

/// How new something has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Some seconds old is good enough, for those who ask again and again.
    Recent,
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
        memory: false,
    };
    /// For a person who looks at the node.
    pub const STATUS: Needs =
        Needs { kernel: true, routes: true, foreign_rules: Freshness::Now, ..Needs::NOTHING };
    /// For a program that asks again and again.
    pub const READINESS: Needs = Needs { kernel: true, ..Needs::NOTHING };
    /// For each of many questions about connections: it reads something only every few seconds.
    pub const FIREWALL: Needs = Needs { firewall: true, ..Needs::NOTHING };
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
        let now = self.foreign_rules == Freshness::Now || other.foreign_rules == Freshness::Now;
        Needs {
            kernel: self.kernel || other.kernel,
            firewall: self.firewall || other.firewall,
            routes: self.routes || other.routes,
            foreign_rules: if now { Freshness::Now } else { Freshness::Recent },
            denials: self.denials || other.denials,
            connections: self.connections || other.connections,
            memory: self.memory || other.memory,
        }
    }
}

//! Specifies which kernel data must be read before a query, because the kernel sends no notifications for it.

/// The data to refresh before a query is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// Sysctls (a write through another mount of `/proc` causes no notification), and other programs' firewall rules.
    pub(crate) kernel: bool,
    /// Other programs' firewall rules and routes, as fresh as `foreign_rules` requires.
    pub(crate) firewall: bool,
    /// Other programs' routes that take precedence over Tartan's. They are read regardless of their age.
    pub(crate) routes: bool,
    /// The required freshness of other programs' firewall rules.
    pub(crate) foreign_rules: Freshness,
    pub(crate) denials: bool,
    pub(crate) connections: bool,
    /// Makes the next round of probes full-sized. Only later queries see the results.
    pub(crate) probes: bool,
    /// The query allocates much temporary memory, so the heap is trimmed afterwards.
    pub(crate) memory: bool,
}

/// How recently cached data must have been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Freshness {
    /// Up to 10 seconds old, for periodic queries such as monitoring.
    Recent,
    /// As fresh as possible while using a negligible share of the agent's time.
    Background,
    /// As fresh as possible without noticeably slowing down a series of queries.
    Cheap,
    /// Read for this query, because the user may have just fixed a reported problem.
    Now,
}

impl Needs {
    /// For queries that need no fresh data.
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
    /// For a user who inspects the node, as with `tartan status`.
    pub const STATUS: Needs =
        Needs { kernel: true, routes: true, probes: true, foreign_rules: Freshness::Now, ..Needs::NOTHING };
    /// For periodic readiness checks.
    pub const READINESS: Needs = Needs { kernel: true, ..Needs::NOTHING };
    /// For `tartan explain`, which may be called many times in a row.
    pub const EXPLAIN: Needs = Needs { firewall: true, foreign_rules: Freshness::Cheap, ..Needs::NOTHING };
    /// For the health that the node publishes.
    pub const HEALTH: Needs =
        Needs { firewall: true, foreign_rules: Freshness::Background, ..Needs::NOTHING };
    /// For a user who inspects the paths to peers.
    pub const PROBES: Needs = Needs { probes: true, ..Needs::NOTHING };
    /// For diagnosing why a peer does not answer.
    pub const ROUTES: Needs = Needs { routes: true, ..Needs::NOTHING };
    pub const DENIALS: Needs = Needs { denials: true, ..Needs::NOTHING };
    /// For predicting the effect of a change on established connections. Such queries copy the whole cluster state.
    pub const CONNECTIONS: Needs = Needs { connections: true, memory: true, ..Needs::NOTHING };
    pub const PLAN: Needs = Needs { memory: true, ..Needs::READINESS };
    pub const METRICS: Needs = Needs { denials: true, ..Needs::READINESS };

    /// Returns the union of two sets of needs.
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

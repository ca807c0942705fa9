//! Decides which tests may run at the same time.

use super::suites::is_cluster_policy;

/// Parts of the names of tests that disturb others, or that measure time.
const ALONE: [&str; 4] = ["[Serial]", "[Disruptive]", "endpoints latency", "IPerf2"];

/// The kinds of tests, in the order in which they start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// These tests share their pods.
    ClusterPolicy,
    /// These tests listen on the same ports of the nodes.
    HostNetwork,
    /// Each test starts hundreds of processes, so many at once would starve the cluster.
    Netpol,
    Ordinary,
    Alone,
}

pub(super) struct Queue<'a> {
    waiting: Vec<&'a str>,
    running: Vec<&'a str>,
    at_once: usize,
}

impl<'a> Queue<'a> {
    pub(super) fn new(tests: &[&'a str], at_once: usize) -> Queue<'a> {
        let mut waiting = tests.to_vec();
        waiting.sort_by_key(|test| Kind::of(test));
        Queue { waiting, running: Vec::new(), at_once }
    }

    /// Returns a test that may start now, and counts it as running.
    pub(super) fn start_next(&mut self) -> Option<&'a str> {
        if self.running.len() >= self.at_once || self.count_running(Kind::Alone) > 0 {
            return None;
        }
        let index = self.waiting.iter().position(|test| self.has_room_for(Kind::of(test)))?;
        let test = self.waiting.remove(index);
        self.running.push(test);
        Some(test)
    }

    pub(super) fn finish(&mut self, test: &str) {
        self.running.retain(|other| *other != test);
    }

    /// Returns true if a ClusterNetworkPolicy test has yet to start.
    pub(super) fn has_cluster_policy_tests(&self) -> bool {
        self.waiting.iter().any(|test| is_cluster_policy(test))
    }

    fn has_room_for(&self, kind: Kind) -> bool {
        match kind {
            Kind::ClusterPolicy | Kind::HostNetwork => self.count_running(kind) == 0,
            Kind::Netpol => self.count_running(kind) < self.at_once.div_ceil(3),
            Kind::Ordinary => true,
            Kind::Alone => self.running.is_empty(),
        }
    }

    fn count_running(&self, kind: Kind) -> usize {
        self.running.iter().filter(|test| Kind::of(test) == kind).count()
    }
}

impl Kind {
    fn of(test: &str) -> Kind {
        if is_cluster_policy(test) {
            Kind::ClusterPolicy
        } else if ALONE.iter().any(|part| test.contains(part)) {
            Kind::Alone
        } else if test.contains("hostNetwork") {
            Kind::HostNetwork
        } else if test.contains("] Netpol") {
            Kind::Netpol
        } else {
            Kind::Ordinary
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_tests_never_overlap() {
        let policies = ["[ClusterNetworkPolicy] a", "[ClusterNetworkPolicy] b"];
        let mut queue = Queue::new(&["a [Serial]", "b [Serial]", "c", "d", "e", policies[0], policies[1]], 3);
        for expected in
            [&[policies[0], "c", "d"][..], &[policies[1], "e"], &["a [Serial]"], &["b [Serial]"], &[]]
        {
            let started: Vec<_> = std::iter::from_fn(|| queue.start_next()).collect();
            assert_eq!(started, expected);
            started.iter().for_each(|test| queue.finish(test));
        }
    }
}

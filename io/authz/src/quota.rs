//! Limits that hold for each pod and for the node, so that neither one pod nor many can exhaust the agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How much of one resource may be in use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    /// The amount that a pod gets however much the others use.
    pub(crate) guaranteed: usize,
    /// The most for one pod.
    pub(crate) pod: usize,
    /// Once all pods together use this much, each gets only its guaranteed part.
    pub(crate) node: usize,
}

/// One pod's use of a resource.
#[derive(Debug, Clone)]
pub(crate) struct Quota {
    limit: Limit,
    pod: Arc<AtomicUsize>,
    node: Arc<AtomicUsize>,
}

/// A part of a quota, which is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    quota: Quota,
    amount: usize,
}

impl Quota {
    /// The quota of the first pod of a node.
    pub(crate) fn new(limit: Limit) -> Quota {
        Quota { limit, pod: Arc::default(), node: Arc::default() }
    }

    /// The quota of another pod of the same node.
    pub(crate) fn sibling(&self) -> Quota {
        Quota { pod: Arc::default(), ..self.clone() }
    }

    /// A claim that holds nothing yet.
    pub(crate) fn claim(&self) -> Claim {
        Claim { quota: self.clone(), amount: 0 }
    }

    /// Claims one unit, if there is room.
    pub(crate) fn take_one(&self) -> Option<Claim> {
        let mut claim = self.claim();
        claim.grow(1).then_some(claim)
    }
}

impl Claim {
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Claims more. Returns false, and claims nothing, if there is no room. One thread serves all pods.
    pub(crate) fn grow(&mut self, amount: usize) -> bool {
        let Quota { limit, pod, node } = &self.quota;
        let [of_pod, of_node] = [pod, node].map(|used| used.load(Ordering::Relaxed) + amount);
        if of_pod > limit.pod || of_pod > limit.guaranteed && of_node > limit.node {
            return false;
        }
        pod.fetch_add(amount, Ordering::Relaxed);
        node.fetch_add(amount, Ordering::Relaxed);
        self.amount += amount;
        true
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.quota.pod.fetch_sub(self.amount, Ordering::Relaxed);
        self.quota.node.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_that_exhaust_the_node_leave_others_their_guaranteed_part() {
        let first = Quota::new(Limit { guaranteed: 2, pod: 5, node: 8 });
        let [second, third] = [(); 2].map(|()| first.sibling());
        let all = |quota: &Quota| std::iter::from_fn(|| quota.take_one()).collect::<Vec<Claim>>();
        let claims = [&first, &second, &third].map(all);
        assert_eq!(claims.each_ref().map(Vec::len), [5, 3, 2]);
        drop(claims);
        assert_eq!(all(&third).len(), 5);
    }
}

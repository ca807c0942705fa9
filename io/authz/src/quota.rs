//! Resource limits per pod and per node, so that neither one pod nor many can exhaust the agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How much of one resource may be in use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    /// The amount that a pod can always use, regardless of other pods.
    pub(crate) guaranteed: usize,
    /// The maximum for one pod.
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

/// A reserved part of a quota. It is released on drop.
#[derive(Debug)]
pub(crate) struct Claim {
    quota: Quota,
    amount: usize,
}

impl Quota {
    /// Creates the quota of a node's first pod. Use `sibling` for further pods.
    pub(crate) fn new(limit: Limit) -> Quota {
        Quota { limit, pod: Arc::default(), node: Arc::default() }
    }

    /// Returns a quota for another pod, which shares the node-wide counter with this one.
    pub(crate) fn sibling(&self) -> Quota {
        Quota { pod: Arc::default(), ..self.clone() }
    }

    /// Returns an empty claim, which can grow later.
    pub(crate) fn claim(&self) -> Claim {
        Claim { quota: self.clone(), amount: 0 }
    }

    /// Claims one unit. Returns `None` if the quota is exhausted.
    pub(crate) fn take_one(&self) -> Option<Claim> {
        let mut claim = self.claim();
        claim.grow(1).then_some(claim)
    }
}

impl Claim {
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Increases the claim by `amount`. Returns false, and changes nothing, if that would exceed a limit. The check cannot
    /// race, because one thread serves all pods.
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

//! A concurrency limit that is shared among clients, so that one container cannot use all of it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Maximum number of concurrent queries or connections, in total and per client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    pub(crate) total: usize,
    pub(crate) per_client: usize,
}

/// Tracks how many slots (concurrent queries or connections) each client holds.
#[derive(Clone)]
pub(crate) struct Slots {
    limit: Limit,
    held: Arc<Mutex<Held>>,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// A slot that a client holds. Dropping it frees the slot.
pub(crate) struct Slot {
    slots: Slots,
    client: IpAddr,
}

impl Slots {
    pub(crate) fn new(limit: Limit) -> Slots {
        Slots { limit, held: Arc::default() }
    }

    /// Takes a slot, or returns `None` if a limit is reached. The last quarter of the slots is reserved for clients that hold
    /// fewer than four, so that a few busy clients cannot starve the others.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Slot> {
        let (Limit { total, per_client }, mut held) = (self.limit, self.lock());
        let own = held.by_client.get(&client).copied().unwrap_or(0);
        let available = if own < 4 { total } else { total - total / 4 };
        if own >= per_client || held.total >= available {
            return None;
        }
        held.total += 1;
        held.by_client.insert(client, own + 1);
        Some(Slot { slots: self.clone(), client })
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut held = self.slots.lock();
        held.total -= 1;
        if let Some(own @ 2..) = held.by_client.remove(&self.client) {
            held.by_client.insert(self.client, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_clients_leave_room_for_others() {
        let slots = Slots::new(Limit { total: 64, per_client: 32 });
        let all =
            |last: u8| std::iter::from_fn(|| slots.take([10, 0, 0, last].into())).collect::<Vec<Slot>>();
        let held = [1, 2, 3, 4].map(all);
        assert_eq!(held.each_ref().map(Vec::len), [32, 16, 4, 4]);
        drop(held);
        assert_eq!(all(4).len(), 32);
    }
}

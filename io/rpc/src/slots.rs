//! A closable semaphore that limits the number of connections that are served at once.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A fixed number of slots. Each connection holds one while it is served.
#[derive(Debug)]
pub(crate) struct Slots {
    state: Mutex<State>,
    changed: Condvar,
    most: usize,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    closed: bool,
}

/// A slot that is in use. Dropping it releases the slot.
pub(crate) struct Slot(Arc<Slots>);

impl Slots {
    pub(crate) fn new(most: usize) -> Slots {
        Slots { state: Mutex::default(), changed: Condvar::new(), most }
    }

    /// Waits for a free slot. Returns `None` once [`Slots::close`] has been called.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Slot> {
        let full = |state: &mut State| !state.closed && state.taken >= self.most;
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, full);
        if state.closed {
            return None;
        }
        state.taken += 1;
        Some(Slot(self.clone()))
    }

    /// Stops handing out slots, and wakes all waiters.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_all();
    }

    /// Waits until all slots are free, for at most `longest`.
    pub(crate) fn drain(&self, longest: Duration) {
        let busy = |state: &mut State| state.taken > 0;
        self.changed.wait_while_for(&mut self.state.lock(), busy, longest);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.state.lock().taken -= 1;
        self.0.changed.notify_all();
    }
}

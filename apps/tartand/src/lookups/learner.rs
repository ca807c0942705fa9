//! The table of lookups, which the event loop and the threads for DNS answers share.

use std::net::IpAddr;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use parking_lot::{Mutex, MutexGuard};
use tartan_dataplane::lookups::Message;
use tartan_kernel::{Messenger, PacketLog};
use tartan_lookups::{Lookup, LookupSource, LookupTable, Sender};
use tartan_model::DomainName;

/// No holder of the lock waits for anything but the kernel.
#[derive(Debug)]
pub(super) struct Learner(Mutex<State>);

#[derive(Debug)]
pub(super) struct State {
    pub(super) table: LookupTable,
    pub(super) messenger: Messenger,
    /// The copies of answers that are not held.
    pub(super) copies: Option<PacketLog>,
    /// The number of addresses that the kernel did not take.
    pub(super) refused: u64,
    /// The number of answers that passed without being held, because the queue was full.
    pub(super) not_held: u64,
    /// Why rules by name allow no new address.
    pub(super) failure: Option<String>,
}

/// Returns the milliseconds since the machine started.
#[expect(clippy::disallowed_methods, reason = "this clock cannot jump, and the next agent continues it")]
pub(super) fn now_ms() -> u64 {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(0, |time| Duration::from(time).as_millis() as u64)
}

impl Learner {
    pub(super) fn new(table: LookupTable, messenger: Messenger) -> Learner {
        Learner(Mutex::new(State { table, messenger, copies: None, refused: 0, not_held: 0, failure: None }))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Locks the table after it has read the waiting copies. A pod may connect as soon as it has its answer.
    pub(super) fn lock_current(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        state.read_copies();
        state
    }
}

impl State {
    /// Calls a function with the table, the time, and a way to the kernel.
    pub(super) fn change<T>(&mut self, change: impl FnOnce(&mut LookupTable, u64, Sender<'_>) -> T) -> T {
        let State { table, messenger, refused, .. } = self;
        change(table, now_ms(), &mut |message| {
            let has_arrived = messenger.send(message);
            if !has_arrived && matches!(message, Message::Allow(_)) {
                *refused += 1;
            }
        })
    }

    /// Reads some copied answers. Returns true if more may be waiting.
    pub(super) fn read_copies(&mut self) -> bool {
        let Some(mut copies) = self.copies.take() else { return false };
        let has_more =
            copies.read(|packet| self.change(|table, now, send| drop(table.observe(packet, now, send))));
        self.copies = Some(copies);
        has_more
    }
}

impl LookupSource for Learner {
    fn of_address(&self, client: IpAddr, server: IpAddr) -> Vec<Lookup> {
        self.lock_current().table.of_address(client, server, now_ms())
    }

    fn of_name(&self, client: IpAddr, name: &DomainName) -> Vec<Lookup> {
        self.lock_current().table.of_name(client, name, now_ms())
    }

    fn failure(&self) -> Option<String> {
        self.lock().failure.clone()
    }
}

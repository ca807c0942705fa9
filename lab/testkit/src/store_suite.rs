//! The tests that every store driver must pass. A driver implements [`Shared`] and calls [`every_driver!`](crate::every_driver).

pub mod lease;
pub mod swap;
pub mod watch;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_store::{Durability, Expect, Revision, Store, Watch};

/// How long a test waits for a store to reach a state.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// An initially empty store that a test can open several times.
pub trait Shared: Sync {
    /// Opens another instance of the store, as another agent would.
    fn instance(&self) -> Box<dyn Store>;

    /// Returns a short lease duration that is still long enough not to expire between two calls.
    fn brief(&self) -> Duration;
}

/// Defines a `#[test]` function for each case of the suite. Each test gets a separate [`Shared`] store.
#[macro_export]
macro_rules! every_driver {
    ($store:expr) => {
        $crate::every_driver! { $store;
            lease::an_active_lease_blocks_other_holders_until_released,
            lease::a_forced_takeover_makes_the_old_holder_lose_the_lease,
            lease::an_expired_lease_can_be_taken_or_renewed,
            lease::renewing_extends_a_lease_without_a_revision_or_watch_event,
            lease::only_one_contender_takes_an_expired_lease,
            lease::names_and_holders_are_bounded,
            swap::a_write_is_visible_to_another_instance,
            swap::revisions_go_up_across_instances_and_deletions,
            swap::a_prefix_is_taken_literally_and_in_key_order,
            swap::a_conflict_changes_nothing_and_reports_the_current_revision,
            swap::each_key_has_exactly_one_winner,
            swap::the_first_node_sets_the_cluster_id,
            swap::a_former_holder_cannot_write_under_a_lost_lease,
            watch::private_keys_are_reported_only_for_their_own_prefix,
            swap::keys_and_values_out_of_bounds_are_refused_and_the_largest_are_kept,
            watch::another_instance_sees_the_last_state_of_each_key_in_order,
            watch::a_watch_sees_its_own_instance_and_only_its_prefix,
            watch::a_write_without_effect_wakes_no_watch,
            watch::a_listing_and_a_watch_from_its_revision_miss_nothing,
            watch::a_sleeping_reader_is_woken_for_every_write,
            watch::a_watch_from_a_future_revision_fails_as_compacted,
        }
    };
    ($store:expr; $($kind:ident::$case:ident,)*) => {
        $(#[test]
        fn $case() {
            $crate::store_suite::$kind::$case(&$store);
        })*
    };
}

/// Sets a flag when dropped, also during a panic, so that a thread scope does not wait forever for a thread that polls it.
pub struct Ended<'a>(pub &'a AtomicBool);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes a value unconditionally.
pub fn put(store: &dyn Store, key: &str, value: &str) -> Revision {
    store.put(key, value.as_bytes(), Expect::Any, Durability::Crash).unwrap()
}

/// Whether the watch's descriptor is readable within `timeout`.
pub fn woken(watch: &dyn Watch, timeout: Duration) -> bool {
    let mut descriptors = [PollFd::new(watch.as_fd(), PollFlags::POLLIN)];
    poll(&mut descriptors, PollTimeout::try_from(timeout).unwrap()).unwrap() == 1
}
